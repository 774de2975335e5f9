package shop;

import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A service that returns its own name, or the name of another service that it discovers. */
@SpringBootApplication
@RestController
public class Shop {
  @Value("${spring.application.name}")
  private String name;

  public static void main(String[] args) {
    SpringApplication.run(Shop.class, args);
  }

  @Bean
  @LoadBalanced
  public RestTemplate restTemplate() {
    return new RestTemplate();
  }

  @GetMapping("/name")
  public String name() {
    return name;
  }

  @GetMapping("/ask/{service}")
  public String nameOf(@PathVariable("service") String service) {
    return restTemplate().getForObject("http://" + service + "/name", String.class);
  }
}

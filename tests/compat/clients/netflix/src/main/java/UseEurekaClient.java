import com.netflix.appinfo.ApplicationInfoManager;
import com.netflix.appinfo.InstanceInfo.InstanceStatus;
import com.netflix.appinfo.MyDataCenterInstanceConfig;
import com.netflix.appinfo.providers.EurekaConfigBasedInstanceInfoProvider;
import com.netflix.config.ConfigurationManager;
import com.netflix.discovery.DefaultEurekaClientConfig;
import com.netflix.discovery.DiscoveryClient;
import com.netflix.discovery.shared.transport.jersey3.Jersey3TransportClientFactories;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.Map;
import java.util.concurrent.Callable;

/**
 * Exercises Netflix's Eureka client: it registers, discovers itself, and registers again after its
 * instance is deleted.
 *
 * Argument: comma-separated member URLs. Prints "kill the leader", then waits for a line on
 * stdin that confirms the kill.
 */
public class UseEurekaClient {
  static final HttpClient HTTP = HttpClient.newHttpClient();

  public static void main(String[] args) throws Exception {
    Map.of(
            "serviceUrl.default", args[0],
            "region", "default",
            "name", "netflix",
            "vipAddress", "netflix",
            "port", "8080",
            "lease.renewalInterval", "1",
            "client.refresh.interval", "1")
        .forEach((name, value) ->
            ConfigurationManager.getConfigInstance().setProperty("eureka." + name, value));
    var here = new MyDataCenterInstanceConfig() {
      @Override
      public String getHostName(boolean refresh) {
        return "127.0.0.1";
      }

      @Override
      public String getIpAddress() {
        return "127.0.0.1";
      }
    };
    var manager =
        new ApplicationInfoManager(here, new EurekaConfigBasedInstanceInfoProvider(here).get());
    var transport = Jersey3TransportClientFactories.getInstance();
    var client = new DiscoveryClient(manager, new DefaultEurekaClientConfig(), transport);
    manager.setInstanceStatus(InstanceStatus.UP);
    Callable<Boolean> discovered = () -> client.getInstancesByVipAddress("netflix", false).size() == 1;
    until("the client discovers itself", discovered);

    System.out.println("kill the leader");
    System.in.read();
    String one = args[0].split(",")[1] + "apps/NETFLIX/127.0.0.1";
    want("the instance is deleted", send("DELETE", one) == 200);
    until("the client registers again", () -> send("GET", one) == 200);
    until("the client discovers itself again", discovered);
    client.shutdown();
    want("the instance is deregistered", send("GET", one) == 404);
    System.out.println("netflix: all passed");
    System.exit(0);
  }

  static int send(String method, String url) throws Exception {
    var request = HttpRequest.newBuilder(URI.create(url)).method(method, HttpRequest.BodyPublishers.noBody());
    return HTTP.send(request.build(), BodyHandlers.discarding()).statusCode();
  }

  static void want(String what, boolean condition) {
    if (!condition) {
      System.out.println("failed: " + what);
      System.exit(1);
    }
  }

  static void until(String what, Callable<Boolean> condition) throws Exception {
    long deadline = System.nanoTime() + 120_000_000_000L;
    while (!condition.call()) {
      want(what, System.nanoTime() < deadline);
      Thread.sleep(50);
    }
  }
}

import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import org.apache.hc.client5.http.classic.methods.HttpGet;
import org.apache.hc.client5.http.impl.classic.HttpClients;
import org.apache.hc.core5.http.io.entity.EntityUtils;

/** Gets each URL with Apache's and Java's default clients, and prints the statuses and bodies. */
public class UseHttpClients {
  public static void main(String[] urls) throws Exception {
    var java = HttpClient.newHttpClient();
    try (var apache = HttpClients.createDefault()) {
      for (String url : urls) {
        String line =
            apache.execute(
                new HttpGet(url), it -> it.getCode() + " " + EntityUtils.toString(it.getEntity()));
        System.out.println(line);
        var request = HttpRequest.newBuilder(URI.create(url)).build();
        var response = java.send(request, HttpResponse.BodyHandlers.ofString());
        System.out.println(response.statusCode() + " " + response.body());
      }
    }
  }
}

import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.util.Objects;
import java.util.function.BiConsumer;
import java.util.function.UnaryOperator;
import org.apache.catalina.Context;
import org.apache.catalina.connector.Connector;
import org.apache.catalina.startup.Tomcat;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.servlet.ServletContextHandler;
import org.eclipse.jetty.servlet.ServletHolder;

/** Runs Tomcat and Jetty, each with a servlet that responds with the path that it was mapped by. */
public class Containers {
  /** Reports in response headers how a container reads a request. */
  static void report(
      BiConsumer<String, String> set, String host, String parameter, UnaryOperator<String> get) {
    UnaryOperator<String> header = name -> Objects.toString(get.apply(name), "");
    set.accept("read-host", host);
    set.accept(
        "read-parameter", URLEncoder.encode(Objects.toString(parameter, ""), StandardCharsets.UTF_8));
    set.accept("read-header", header.apply("x-tier"));
    set.accept(
        "read-identity",
        header.apply("x-forwarded-client-cert") + header.apply("x-api-client") + header.apply("x-user"));
  }

  /** The arguments are a working directory, Tomcat's port and Jetty's port. */
  public static void main(String[] arguments) throws Exception {
    Tomcat tomcat = new Tomcat();
    tomcat.setBaseDir(arguments[0]);
    tomcat.setPort(Integer.parseInt(arguments[1]));
    Connector connector = tomcat.getConnector();
    connector.setProperty("address", "127.0.0.1");
    connector.setEncodedSolidusHandling("decode");
    connector.setAllowBackslash(true);
    Context context = tomcat.addContext("", null);
    Tomcat.addServlet(context, "path", new jakarta.servlet.http.HttpServlet() {
      @Override
      protected void doGet(
          jakarta.servlet.http.HttpServletRequest request,
          jakarta.servlet.http.HttpServletResponse response) throws java.io.IOException {
        report(
            response::setHeader, request.getServerName(), request.getParameter("tier"), request::getHeader);
        response.getOutputStream().write(request.getServletPath().getBytes("UTF-8"));
      }
    });
    context.addServletMappingDecoded("/", "path");
    tomcat.start();

    Server jetty = new Server(new java.net.InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[2])));
    ServletContextHandler handler = new ServletContextHandler();
    handler.addServlet(new ServletHolder(new javax.servlet.http.HttpServlet() {
      @Override
      protected void doGet(
          javax.servlet.http.HttpServletRequest request,
          javax.servlet.http.HttpServletResponse response) throws java.io.IOException {
        report(
            response::setHeader, request.getServerName(), request.getParameter("tier"), request::getHeader);
        response.getOutputStream().write(request.getServletPath().getBytes("UTF-8"));
      }
    }), "/");
    jetty.setHandler(handler);
    jetty.start();
    jetty.join();
  }
}

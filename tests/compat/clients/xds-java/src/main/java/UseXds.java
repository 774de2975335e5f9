import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.xds.XdsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;

/**
 * A proxyless gRPC client that calls services through `xds:///NAME`. Each input line has a target
 * and a call count. Each output line has the server name or the error status of each call.
 */
public final class UseXds {
  /** A marshaller that passes text through unchanged. */
  private static final MethodDescriptor.Marshaller<String> PLAIN =
      new MethodDescriptor.Marshaller<>() {
        @Override
        public InputStream stream(String value) {
          return new ByteArrayInputStream(value.getBytes());
        }

        @Override
        public String parse(InputStream stream) {
          try {
            return new String(stream.readAllBytes());
          } catch (IOException error) {
            throw new UncheckedIOException(error);
          }
        }
      };

  private static final MethodDescriptor<String, String> BUY =
      MethodDescriptor.newBuilder(PLAIN, PLAIN)
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("tests.Shop/Buy")
          .build();

  public static void main(String[] args) {
    Map<String, Channel> channels = new HashMap<>();
    Scanner lines = new Scanner(System.in);
    while (lines.hasNext()) {
      Channel channel = channels.computeIfAbsent(lines.next(), UseXds::open);
      int times = lines.nextInt();
      List<String> found = new ArrayList<>();
      for (int i = 0; i < times; i++) {
        found.add(buy(channel));
      }
      System.out.println(String.join(" ", found));
    }
    System.exit(0);
  }

  private static Channel open(String target) {
    var credentials = XdsChannelCredentials.create(InsecureChannelCredentials.create());
    return Grpc.newChannelBuilder("xds:///" + target, credentials).build();
  }

  private static String buy(Channel channel) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(10, TimeUnit.SECONDS);
    try {
      return ClientCalls.blockingUnaryCall(channel, BUY, options, "");
    } catch (StatusRuntimeException error) {
      System.err.println(error);
      return error.getStatus().getCode().name();
    }
  }
}

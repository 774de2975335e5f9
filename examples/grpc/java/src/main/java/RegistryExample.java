import com.google.protobuf.ByteString;
import etcdserverpb.KVGrpc;
import etcdserverpb.RangeRequest;
import etcdserverpb.WatchCreateRequest;
import etcdserverpb.WatchGrpc;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.stub.BlockingClientCall;
import io.grpc.stub.MetadataUtils;
import java.time.Duration;
import java.time.Instant;
import java.util.EnumSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.Executors;
import kvstore.registry.v1.DeregisterRequest;
import kvstore.registry.v1.HeartbeatRequest;
import kvstore.registry.v1.Instance;
import kvstore.registry.v1.InstanceName;
import kvstore.registry.v1.Owner;
import kvstore.registry.v1.Port;
import kvstore.registry.v1.RegisterRequest;
import kvstore.registry.v1.RegistryGrpc;
import kvstore.registry.v1.ServiceName;
import kvstore.registry.v1.WatchRequest;
import mvccpb.Event;
import mvccpb.KeyValue;

/**
 * Registers an instance, sends its heartbeats, and watches a service and a key. When a member
 * fails, it resumes on the next one. See docs/how-to/grpc-clients.md.
 */
public final class RegistryExample {
  private static final String SERVICE = "payment";
  private static final String ADDRESS = "127.0.0.1";
  private static final int PORT = 8080;
  private static final ByteString KEY = ByteString.copyFromUtf8("/config/payment");

  // The TTL leaves time for a heartbeat to time out and for its retries on other members.
  private static final Duration TTL = Duration.ofSeconds(10);
  private static final Duration HEARTBEAT_INTERVAL = Duration.ofSeconds(2);
  private static final Duration CALL_TIMEOUT = Duration.ofSeconds(2);
  private static final Duration RETRY_DELAY = Duration.ofMillis(500);

  // Another member would return these errors too.
  private static final Set<Status.Code> PERMANENT = EnumSet.of(
      Status.Code.INVALID_ARGUMENT, Status.Code.NOT_FOUND, Status.Code.FAILED_PRECONDITION,
      Status.Code.PERMISSION_DENIED, Status.Code.UNAUTHENTICATED);
  private static final KeyValue ABSENT = KeyValue.getDefaultInstance();

  private interface Work {
    void run(Channel channel) throws Exception;
  }

  private final String[] endpoints =
      System.getenv().getOrDefault("KVSTORE_ENDPOINTS", "127.0.0.1:2379").split(",");
  private final Metadata metadata = new Metadata();
  private final InstanceName name;
  private final Owner.Builder owner =
      Owner.newBuilder().setToken(UUID.randomUUID().toString()).setAddress(ADDRESS).setPort(PORT);

  // This state outlives a connection.
  private int member; // the index of the endpoint in use
  private final Map<String, Instance> instances = new TreeMap<>(); // the routable instances by ID
  private long serviceRevision; // the service is known up to this revision
  private KeyValue value = ABSENT;
  private long keyRevision; // the key is known up to this revision

  private RegistryExample(String id) {
    name = InstanceName.newBuilder().setService(SERVICE).setId(id).build();
    // With hasleader, a member that has lost its leader fails calls instead of serving stale data.
    metadata.put(Metadata.Key.of("hasleader", Metadata.ASCII_STRING_MARSHALLER), "true");
    var token = System.getenv().getOrDefault("KVSTORE_TOKEN", "");
    if (!token.isEmpty()) {
      metadata.put(Metadata.Key.of("token", Metadata.ASCII_STRING_MARSHALLER), token);
    }
  }

  static void main(String[] args) throws Exception {
    if (args.length != 1) {
      System.err.println("usage: RegistryExample INSTANCE_ID");
      System.exit(1);
    }
    var example = new RegistryExample(args[0]);
    var mainThread = Thread.currentThread();
    Runtime.getRuntime().addShutdownHook(new Thread(() -> interruptAndJoin(mainThread)));
    try {
      example.withFailover(Instant.MAX, example::run);
    } catch (InterruptedException _) {
      // The process has received SIGINT or SIGTERM.
    } finally {
      try {
        example.withFailover(Instant.now().plus(TTL), example::deregister);
      } catch (StatusException error) {
        System.err.println("cannot deregister: " + error.getMessage());
      }
    }
  }

  private static void interruptAndJoin(Thread thread) {
    thread.interrupt();
    try {
      thread.join();
    } catch (InterruptedException _) {
      Thread.currentThread().interrupt();
    }
  }

  /** Runs work on one member after another, until it succeeds, fails permanently or times out. */
  private void withFailover(Instant deadline, Work work) throws Exception {
    while (true) {
      var endpoint = endpoints[member];
      var channel = Grpc.newChannelBuilder(endpoint, InsecureChannelCredentials.create())
          .intercept(MetadataUtils.newAttachHeadersInterceptor(metadata))
          .build();
      try {
        work.run(channel);
        return;
      } catch (StatusException error) {
        if (PERMANENT.contains(error.getStatus().getCode()) || Instant.now().isAfter(deadline)) {
          throw error;
        }
        System.err.println(endpoint + " failed, trying the next member: " + error.getMessage());
      } finally {
        channel.shutdownNow();
      }
      member = (member + 1) % endpoints.length;
      Thread.sleep(RETRY_DELAY);
    }
  }

  /**
   * Cancels all three tasks when one fails, so a heartbeat that times out also moves the watches
   * away from a member that hangs.
   */
  private void run(Channel channel) throws Exception {
    try (var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      var tasks = new ExecutorCompletionService<Void>(threads);
      for (var task : List.<Work>of(this::stayRegistered, this::watchService, this::watchKey)) {
        tasks.submit(() -> {
          task.run(channel);
          return null;
        });
      }
      try {
        tasks.take().get();
      } catch (ExecutionException failure) {
        throw failure.getCause() instanceof StatusException error ? error : failure;
      } finally {
        threads.shutdownNow();
      }
    }
  }

  private void stayRegistered(Channel channel) throws StatusException, InterruptedException {
    while (true) {
      renew(channel);
      Thread.sleep(HEARTBEAT_INTERVAL);
    }
  }

  /** Sends a heartbeat, or registers the instance if it is new or has expired. */
  private void renew(Channel channel) throws StatusException {
    var registry = RegistryGrpc.newBlockingV2Stub(channel).withDeadlineAfter(CALL_TIMEOUT);
    if (owner.getLease() != 0) {
      var heartbeat = HeartbeatRequest.newBuilder().addLeases(owner.getLease()).build();
      if (registry.heartbeat(heartbeat).getTtlS(0) > 0) {
        return;
      }
    }
    var instance = Instance.newBuilder()
        .setName(name)
        .setAddress(ADDRESS)
        .addPorts(Port.newBuilder().setName("http").setNumber(PORT))
        .setTtlS((int) TTL.toSeconds());
    var request = RegisterRequest.newBuilder().setInstance(instance).setOwner(owner).build();
    owner.setLease(registry.register(request).getInstance().getLease());
    IO.println("registered " + name.getId());
  }

  private void deregister(Channel channel) throws StatusException {
    var request = DeregisterRequest.newBuilder().setName(name).setOwner(owner).build();
    RegistryGrpc.newBlockingV2Stub(channel).withDeadlineAfter(CALL_TIMEOUT).deregister(request);
  }

  private void watchService(Channel channel) throws StatusException, InterruptedException {
    var stream = RegistryGrpc.newBlockingV2Stub(channel).watch(WatchRequest.newBuilder()
        .setService(ServiceName.newBuilder().setService(SERVICE))
        .setAfterRevision(serviceRevision)
        .build());
    while (true) {
      var response = next(stream);
      if (response.getIsSnapshot()) {
        instances.clear();
        response.getSnapshotList().forEach(each -> instances.put(each.getName().getId(), each));
      }
      for (var event : response.getEventsList()) {
        var id = event.getInstance().getName().getId();
        if (event.getLeft()) {
          instances.remove(id);
        } else {
          instances.put(id, event.getInstance());
        }
        IO.println("service: " + id + " " + event.getEvent() + " at revision " + event.getRevision());
      }
      if (!response.getIsProgress()) {
        IO.println("routable: " + instances.keySet());
      }
      serviceRevision = response.getRevision();
    }
  }

  private void watchKey(Channel channel) throws StatusException, InterruptedException {
    while (true) {
      if (keyRevision == 0) {
        var kv = KVGrpc.newBlockingV2Stub(channel).withDeadlineAfter(CALL_TIMEOUT);
        var response = kv.range(RangeRequest.newBuilder().setKey(KEY).build());
        setValue(response.getKvsCount() == 0 ? ABSENT : response.getKvs(0));
        keyRevision = response.getHeader().getRevision();
      }
      watchKeyUntilCompacted(channel);
      System.err.println("the missed changes were compacted, reading the key again");
      keyRevision = 0;
    }
  }

  private void watchKeyUntilCompacted(Channel channel) throws StatusException, InterruptedException {
    var stream = WatchGrpc.newBlockingV2Stub(channel).watch();
    var create = WatchCreateRequest.newBuilder().setKey(KEY).setStartRevision(keyRevision + 1);
    stream.write(etcdserverpb.WatchRequest.newBuilder().setCreateRequest(create).build());
    while (true) {
      var response = next(stream);
      if (response.getCompactRevision() > 0) {
        stream.cancel("the revision was compacted", null);
        return;
      }
      if (response.getCanceled()) {
        var reason = response.getCancelReason();
        var status = reason.contains("PermissionDenied") ? Status.PERMISSION_DENIED : Status.UNAVAILABLE;
        throw status.withDescription(reason).asException();
      }
      // The header's revision can be ahead of the events sent so far, so it is not used.
      for (var event : response.getEventsList()) {
        setValue(event.getType() == Event.EventType.DELETE ? ABSENT : event.getKv());
        keyRevision = event.getKv().getModRevision();
      }
    }
  }

  /** Reports the key's value, unless it is already known. */
  private void setValue(KeyValue latest) {
    if (latest.getModRevision() == value.getModRevision()) {
      return;
    }
    value = latest;
    IO.println(value.equals(ABSENT)
        ? "key: deleted"
        : "key: " + value.getValue().toStringUtf8() + " at revision " + value.getModRevision());
  }

  private static <T> T next(BlockingClientCall<?, T> stream) throws StatusException, InterruptedException {
    var response = stream.read();
    if (response == null) {
      throw Status.UNAVAILABLE.withDescription("the member closed the stream").asException();
    }
    return response;
  }
}

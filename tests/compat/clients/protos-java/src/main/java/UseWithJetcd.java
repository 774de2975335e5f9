import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import java.nio.charset.StandardCharsets;
import kvstore.registry.v1.ListNamespacesRequest;
import kvstore.registry.v1.RegistryGrpc;

/** Writes a key with jetcd, and calls the same member with the code generated from protos/. */
public final class UseWithJetcd {
  static void main(String[] args) throws Exception {
    var key = ByteSequence.from("/kvstore/namespaces/shop", StandardCharsets.UTF_8);
    try (var jetcd = Client.builder().endpoints("http://" + args[0]).build()) {
      jetcd.getKVClient().put(key, ByteSequence.EMPTY).get();
    }
    var channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    try {
      var range = etcdserverpb.RangeRequest.newBuilder()
          .setKey(com.google.protobuf.ByteString.copyFrom(key.getBytes()))
          .build();
      IO.println("keys: " + etcdserverpb.KVGrpc.newBlockingV2Stub(channel).range(range).getCount());
      var response = RegistryGrpc.newBlockingV2Stub(channel)
          .listNamespaces(ListNamespacesRequest.getDefaultInstance());
      IO.println("namespaces: " + response.getNamespacesList());
    } finally {
      channel.shutdownNow();
    }
  }
}

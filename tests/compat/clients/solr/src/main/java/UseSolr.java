import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.TimeUnit;
import org.apache.solr.client.solrj.SolrQuery;
import org.apache.solr.client.solrj.impl.CloudSolrClient;
import org.apache.solr.client.solrj.request.CollectionAdminRequest;
import org.apache.solr.common.SolrInputDocument;
import org.apache.solr.common.cloud.ZkStateReader;
import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

/** Runs two SolrCloud nodes and a client. Arguments: a directory and the connect string. */
public class UseSolr {
  static final String SOLR_XML = """
      <solr><solrcloud>
        <str name="host">127.0.0.1</str><int name="hostPort">${hostPort}</int>
        <str name="hostContext">solr</str>
        <str name="zkHost">${zkHost}</str><int name="leaderVoteWait">5000</int>
      </solrcloud></solr>""";
  static final String CONFIG = """
      <config>
        <luceneMatchVersion>LATEST</luceneMatchVersion>
        <schemaFactory class="ClassicIndexSchemaFactory"/>
        <updateHandler class="solr.DirectUpdateHandler2"><updateLog/></updateHandler>
        <requestHandler name="/select" class="solr.SearchHandler"/>
      </config>""";
  static final String SCHEMA = """
      <schema name="shop" version="1.7">
        <fieldType name="string" class="solr.StrField"/>
        <fieldType name="long" class="solr.LongPointField"/>
        <field name="id" type="string"/><field name="_version_" type="long"/>
        <uniqueKey>id</uniqueKey>
      </schema>""";

  public static void main(String[] args) {
    try {
      run(Path.of(args[0]), args[1]);
      System.out.println("solr: all passed");
      System.exit(0);
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void run(Path directory, String hosts) throws Exception {
    JettySolrRunner overseer = start(directory.resolve("solr-1"), hosts);
    start(directory.resolve("solr-2"), hosts);
    CloudSolrClient client = new CloudSolrClient.Builder(List.of(hosts), Optional.empty()).build();
    ZkStateReader state = ZkStateReader.from(client);
    state.getZkClient().makePath("/configs/shop/solrconfig.xml", CONFIG.getBytes(), true);
    state.getZkClient().makePath("/configs/shop/schema.xml", SCHEMA.getBytes(), true);
    CollectionAdminRequest.createCollection("orders", "shop", 2, 2).process(client);
    index(client, "orders", 0, 10);

    System.out.println("kill the leader");
    IO.readln();
    CollectionAdminRequest.createCollection("refunds", "shop", 1, 2).process(client);
    index(client, "refunds", 0, 10);
    index(client, "orders", 10, 20);

    // The other node must take over the shards and the overseer's work queue.
    String stopped = overseer.getNodeName();
    overseer.stop();
    state.waitForState("orders", 120, TimeUnit.SECONDS, (live, orders) -> live.size() == 1
        && orders.getSlices().stream().allMatch(
            shard -> shard.getLeader() != null && !shard.getLeader().getNodeName().equals(stopped)));
    index(client, "orders", 20, 30);
    CollectionAdminRequest.deleteCollection("refunds").process(client);
    List<String> left = CollectionAdminRequest.listCollections(client);
    if (!left.equals(List.of("orders"))) throw new AssertionError("collections: " + left);
  }

  static JettySolrRunner start(Path home, String hosts) throws Exception {
    Files.writeString(Files.createDirectories(home).resolve("solr.xml"), SOLR_XML);
    Properties properties = new Properties();
    properties.setProperty("zkHost", hosts);
    JettySolrRunner node = new JettySolrRunner(home.toString(), properties, JettyConfig.builder().build());
    node.start();
    return node;
  }

  /** Adds the documents with IDs in a range, and checks that the collection has all up to its end. */
  static void index(CloudSolrClient client, String collection, int from, int to) throws Exception {
    for (int id = from; id < to; id++) client.add(collection, new SolrInputDocument("id", "" + id));
    client.commit(collection);
    long found = client.query(collection, new SolrQuery("*:*")).getResults().getNumFound();
    if (found != to) throw new AssertionError(collection + " has " + found + " documents, not " + to);
  }
}

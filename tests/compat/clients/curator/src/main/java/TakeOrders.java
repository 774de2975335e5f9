import java.io.File;
import java.util.List;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.api.ACLProvider;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryNTimes;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.ZooDefs;
import org.apache.zookeeper.data.ACL;
import org.apache.zookeeper.data.Stat;

/**
 * Creates private sequential nodes under a lock until a file exists, without retries. Prints
 * "ok PATH ZXID TIME" or "failed REASON" for each. Arguments: the connect string and the file.
 */
public class TakeOrders implements ACLProvider {
  public List<ACL> getDefaultAcl() { return ZooDefs.Ids.CREATOR_ALL_ACL; }

  public List<ACL> getAclForPath(String path) { return getDefaultAcl(); }

  public static void main(String[] args) throws Exception {
    CuratorFramework client = CuratorFrameworkFactory.builder().connectString(args[0])
        .aclProvider(new TakeOrders()).retryPolicy(new RetryNTimes(0, 0)).build();
    client.start();
    client.blockUntilConnected();
    if (client.checkExists().forPath("/curator") == null) client.create().forPath("/curator");
    InterProcessMutex lock = new InterProcessMutex(client, "/curator/lock");
    while (!new File(args[1]).exists()) {
      try {
        Stat stat = new Stat();
        lock.acquire();
        try {
          String path = client.create().storingStatIn(stat)
              .withMode(CreateMode.PERSISTENT_SEQUENTIAL).forPath("/curator/order-");
          System.out.println("ok " + path + " " + stat.getCzxid() + " " + stat.getCtime());
        } finally {
          lock.release();
        }
      } catch (Exception error) {
        System.out.println("failed " + error);
      }
      Thread.sleep(20);
    }
    client.close();
  }
}

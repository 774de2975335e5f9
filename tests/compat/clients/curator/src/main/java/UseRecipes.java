import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.cache.ChildData;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.PathChildrenCache;
import org.apache.curator.framework.recipes.cache.TreeCache;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreMutex;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.curator.framework.recipes.nodes.PersistentTtlNode;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.RetryUntilElapsed;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException;

/** Runs Curator's recipes in several sessions, and has the leader killed while they are in use. */
@SuppressWarnings("deprecation") // applications still use the older caches
public class UseRecipes {
  static final ExecutorService pool = Executors.newCachedThreadPool();
  static final List<CuratorFramework> clients = new ArrayList<>();
  static final Set<ConnectionState> states = ConcurrentHashMap.newKeySet();
  static volatile boolean stopping;

  public static void main(String[] args) {
    try {
      run(args[0]);
      System.out.println("curator: all passed");
      System.exit(0);
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static void run(String hosts) throws Exception {
    for (int i = 0; i < 3; i++) {
      CuratorFramework client =
          CuratorFrameworkFactory.newClient(hosts, 30_000, 30_000, new RetryUntilElapsed(60_000, 100));
      client.getConnectionStateListenable().addListener((c, state) -> states.add(state));
      client.start();
      client.blockUntilConnected();
      clients.add(client);
    }
    CuratorFramework one = clients.get(0), two = clients.get(1), three = clients.get(2);

    List<LeaderLatch> latches = new ArrayList<>();
    for (CuratorFramework client : clients) {
      LeaderLatch latch = new LeaderLatch(client, "/latch", "latch-" + latches.size());
      latch.start();
      latches.add(latch);
      until("the latch has joined", () -> latch.getParticipants().size() == latches.size());
    }
    until("the first latch leads", latches.get(0)::hasLeadership);
    PersistentNode node =
        new PersistentNode(one, CreateMode.EPHEMERAL, false, "/nodes/one", "here".getBytes());
    node.start();
    check(node.waitForInitialCreate(60, TimeUnit.SECONDS), "the persistent node is created");
    SharedCount written = new SharedCount(one, "/shared", 0), read = new SharedCount(two, "/shared", 0);
    written.start();
    read.start();

    one.create().creatingParentsIfNeeded().forPath("/cached/value", "0".getBytes());
    CuratorCache cache = CuratorCache.build(two, "/cached");
    cache.start();
    TreeCache tree = new TreeCache(three, "/cached").start();
    PathChildrenCache children = new PathChildrenCache(three, "/cached", true);
    children.start();

    Contest mutex = new Contest("/mutex"), semaphore = new Contest("/semaphore");
    Contest readWrite = new Contest("/read-write");
    List<Contest> contests = List.of(mutex, semaphore, readWrite);
    List<Future<?>> workers = new ArrayList<>();
    for (CuratorFramework client : clients) {
      workers.add(mutex.enter(client, new InterProcessMutex(client, "/locks/mutex")));
      workers.add(semaphore.enter(client, new InterProcessSemaphoreMutex(client, "/locks/semaphore")));
      workers.add(readWrite.enter(client, new InterProcessReadWriteLock(client, "/locks/rw").writeLock()));
    }
    awaitProgress(contests, workers);
    System.out.println("kill the leader");
    IO.readln();
    awaitProgress(contests, workers);
    stopping = true;
    for (Future<?> worker : workers) worker.get(60, TimeUnit.SECONDS);
    for (Contest contest : contests) contest.verify(one);
    check(states.contains(ConnectionState.RECONNECTED), "a client reconnected: " + states);
    check(!states.contains(ConnectionState.LOST), "every session survived");

    one.setData().forPath("/cached/value", "1".getBytes());
    until("CuratorCache is current", () -> holds(cache.get("/cached/value").orElse(null), "1"));
    until("TreeCache is current", () -> holds(tree.getCurrentData("/cached/value"), "1"));
    until("PathChildrenCache is current", () -> holds(children.getCurrentData("/cached/value"), "1"));
    one.delete().forPath("/cached/value");
    until("the caches see the deletion", () -> cache.get("/cached/value").isEmpty()
        && tree.getCurrentData("/cached/value") == null && children.getCurrentData().isEmpty());
    written.setCount(7);
    until("the shared count is current", () -> read.getCount() == 7);
    two.delete().forPath("/nodes/one");
    until("the persistent node is back", () -> two.checkExists().forPath("/nodes/one") != null);

    countersAndBarriers();
    transactions(one);
    PersistentTtlNode ttl = new PersistentTtlNode(one, "/ttl", 2_000, new byte[0]);
    ttl.start();
    until("the TTL node is touched", () -> two.checkExists().forPath("/ttl/touch") != null);
    ttl.close();

    until("the first latch still leads", latches.get(0)::hasLeadership);
    check(!latches.get(1).hasLeadership() && !latches.get(2).hasLeadership(), "only one latch leads");
    one.close();
    until("the second latch takes over", latches.get(1)::hasLeadership);
    until("the ephemeral node is gone", () -> two.checkExists().forPath("/nodes/one") == null);
    until("the TTL node and its container are gone", () -> two.checkExists().forPath("/ttl") == null);
    until("the locks' containers are gone", () -> two.checkExists().forPath("/locks") == null);
    two.close();
    three.close();
  }

  /** Sessions that compete for one lock, and increment a node without a version check under it. */
  static class Contest {
    final String path;
    final AtomicInteger holders = new AtomicInteger(), rounds = new AtomicInteger();

    Contest(String path) throws Exception {
      this.path = clients.get(0).create().forPath(path, "0".getBytes());
    }

    Future<?> enter(CuratorFramework client, InterProcessLock lock) {
      return pool.submit(() -> {
        while (!stopping) {
          lock.acquire();
          check(holders.incrementAndGet() == 1, path + " has one holder");
          int seen = Integer.parseInt(new String(client.getData().forPath(path)));
          check(seen == rounds.get(), path + " holds the previous holder's write");
          client.setData().forPath(path, String.valueOf(seen + 1).getBytes());
          rounds.incrementAndGet();
          Thread.sleep(20);
          holders.decrementAndGet();
          lock.release();
        }
        return null;
      });
    }

    void verify(CuratorFramework client) throws Exception {
      String expected = String.valueOf(rounds.get());
      until(path + " is " + expected, () -> new String(client.getData().forPath(path)).equals(expected));
      System.out.println(path + ": " + expected + " acquisitions");
    }
  }

  static void awaitProgress(List<Contest> contests, List<Future<?>> workers) throws Exception {
    for (Contest contest : contests) {
      int goal = contest.rounds.get() + 20;
      until(contest.path + " changes hands", () -> {
        for (Future<?> worker : workers) if (worker.isDone()) worker.get();
        return contest.rounds.get() >= goal;
      });
    }
  }

  static void countersAndBarriers() throws Exception {
    List<Future<Long>> totals = new ArrayList<>();
    for (CuratorFramework client : clients) {
      totals.add(pool.submit(() -> {
        var counter = new DistributedAtomicLong(client, "/counter", new RetryUntilElapsed(60_000, 5));
        var barrier = new DistributedDoubleBarrier(client, "/barrier", clients.size());
        barrier.enter();
        for (int i = 0; i < 20; i++) check(counter.increment().succeeded(), "the increment succeeds");
        barrier.leave();
        return counter.get().postValue();
      }));
    }
    for (Future<Long> total : totals) check(total.get(90, TimeUnit.SECONDS) == 60, "the counter is 60");
  }

  static void transactions(CuratorFramework client) throws Exception {
    var op = client.transactionOp();
    client.transaction().forOperations(op.create().forPath("/txn"), op.create().forPath("/txn/a"));
    try {
      client.transaction().forOperations(
          op.delete().forPath("/txn/a"), op.check().withVersion(9).forPath("/txn"));
      check(false, "a transaction with a wrong version fails");
    } catch (KeeperException.BadVersionException expected) {
      check(client.checkExists().forPath("/txn/a") != null, "a failed transaction changes nothing");
    }
  }

  static boolean holds(ChildData node, String data) {
    return node != null && new String(node.getData()).equals(data);
  }

  static void check(boolean holds, String what) {
    if (!holds) throw new AssertionError("expected: " + what);
  }

  static void until(String what, Callable<Boolean> condition) throws Exception {
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(150);
    while (!condition.call()) {
      check(System.nanoTime() < deadline, what);
      Thread.sleep(50);
    }
  }
}

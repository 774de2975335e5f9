import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.CampaignResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeoutException;

/**
 * Exercises each API group of jetcd.
 *
 * Argument: comma-separated endpoints. Prints "kill the leader", then waits for a line on
 * stdin that confirms the kill.
 */
public class UseJetcd {
  public static void main(String[] args) throws Exception {
    String[] endpoints = args[0].split(",");
    for (int i = 0; i < endpoints.length; i++) {
      endpoints[i] = "http://" + endpoints[i];
    }
    try (Client client = Client.builder().endpoints(endpoints).build()) {
      keys(client.getKVClient());
      leases(client);
      locks(client);
      elections(client);
      leaderFailover(client);
    }
    System.out.println("java: all passed");
    System.exit(0);
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  static <T> T done(Future<T> call) throws Exception {
    return call.get(20, SECONDS);
  }

  static void want(String what, Object got, Object expected) {
    if (!got.equals(expected)) {
      throw new AssertionError(what + ": got " + got + ", want " + expected);
    }
  }

  static void keys(KV kv) throws Exception {
    done(kv.put(bytes("greeting"), bytes("hello")));
    PutOption previous = PutOption.builder().withPrevKV().build();
    var again = done(kv.put(bytes("greeting"), bytes("again"), previous));
    want("previous value", again.getPrevKv().getValue().toString(), "hello");
    for (int number = 0; number < 10; number++) {
      done(kv.put(bytes("many/" + number), bytes("x")));
    }
    GetOption some = GetOption.builder().isPrefix(true).withLimit(3)
        .withSortField(GetOption.SortTarget.KEY).withSortOrder(GetOption.SortOrder.DESCEND).build();
    var found = done(kv.get(bytes("many/"), some));
    want("count", found.getCount(), 10L);
    want("last key", found.getKvs().getFirst().getKey().toString(), "many/9");

    var txn = done(kv.txn()
        .If(new Cmp(bytes("greeting"), Cmp.Op.EQUAL, CmpTarget.value(bytes("again"))))
        .Then(Op.put(bytes("won"), bytes("yes"), PutOption.DEFAULT))
        .Else(Op.put(bytes("won"), bytes("no"), PutOption.DEFAULT))
        .commit());
    want("transaction succeeded", txn.isSucceeded(), true);
    want("value written in the transaction", done(kv.get(bytes("won"))).getKvs().getFirst().getValue().toString(), "yes");
    DeleteOption all = DeleteOption.builder().isPrefix(true).build();
    want("deleted keys", done(kv.delete(bytes("many/"), all)).getDeleted(), 10L);
  }

  static long lease(Client client) throws Exception {
    return done(client.getLeaseClient().grant(30)).getID();
  }

  static void leases(Client client) throws Exception {
    long id = lease(client);
    PutOption leased = PutOption.builder().withLeaseId(id).build();
    done(client.getKVClient().put(bytes("leased"), bytes("x"), leased));
    want("renewed TTL", done(client.getLeaseClient().keepAliveOnce(id)).getTTL(), 30L);
    done(client.getLeaseClient().revoke(id));
    want("attached keys after revocation", done(client.getKVClient().get(bytes("leased"))).getCount(), 0L);
  }

  static void locks(Client client) throws Exception {
    long one = lease(client);
    long other = lease(client);
    ByteSequence held = done(client.getLockClient().lock(bytes("lock"), one)).getKey();
    var waiting = client.getLockClient().lock(bytes("lock"), other);
    Thread.sleep(100);
    want("acquired a held lock", waiting.isDone(), false);
    done(client.getLockClient().unlock(held));
    done(client.getLockClient().unlock(done(waiting).getKey()));
  }

  static void elections(Client client) throws Exception {
    Election election = client.getElectionClient();
    BlockingQueue<String> seen = new LinkedBlockingQueue<>();
    election.observe(bytes("vote"), new Election.Listener() {
      public void onNext(io.etcd.jetcd.election.LeaderResponse response) {
        seen.add(response.getKv().getValue().toString());
      }

      public void onError(Throwable error) {
        seen.add(error.toString());
      }

      public void onCompleted() {}
    });
    CampaignResponse won = done(election.campaign(bytes("vote"), lease(client), bytes("first")));
    want("leader", seen.poll(20, SECONDS), "first");
    done(election.proclaim(won.getLeader(), bytes("still first")));
    want("proclaimed value", seen.poll(20, SECONDS), "still first");
    done(election.resign(won.getLeader()));
  }

  /** Writes, watches and holds a lease during a leader failover. */
  static void leaderFailover(Client client) throws Exception {
    KV kv = client.getKVClient();
    long id = lease(client);
    CloseableClient renewal =
        client.getLeaseClient().keepAlive(id, Observers.<LeaseKeepAliveResponse>observer(x -> {}));
    done(kv.put(bytes("kept"), bytes("x"), PutOption.builder().withLeaseId(id).build()));
    long first = done(kv.put(bytes("count/"), bytes(""))).getHeader().getRevision() + 1;
    BlockingQueue<String> seen = new LinkedBlockingQueue<>();
    WatchOption from = WatchOption.builder().isPrefix(true).withRevision(first).build();
    Watch.Watcher watcher = client.getWatchClient().watch(bytes("count/"), from, response -> {
      for (WatchEvent event : response.getEvents()) {
        seen.add(event.getKeyValue().getKey().toString().substring("count/".length()));
      }
    });

    System.out.println("kill the leader");
    CompletableFuture<Integer> killed = CompletableFuture.supplyAsync(() -> {
      try {
        return System.in.read();
      } catch (java.io.IOException error) {
        throw new AssertionError(error);
      }
    });
    int written = 0;
    for (int after = 0; after < 200; after += killed.isDone() ? 1 : 0) {
      put(kv, "count/" + written++);
    }
    for (int next = 0; next < written;) {
      String key = seen.poll(20, SECONDS);
      want("watch event " + next, key != null, true);
      int number = Integer.parseInt(key);
      want(number + " is at most " + next, number <= next, true);
      next = Math.max(next, number + 1);
    }
    want("leased keys", done(kv.get(bytes("kept"))).getCount(), 1L);
    watcher.close();
    renewal.close();
  }

  /** Retries a put. Writing the same key and value twice is harmless. */
  static void put(KV kv, String key) throws Exception {
    for (int tries = 0; tries < 200; tries++) {
      try {
        kv.put(bytes(key), bytes("x")).get(3, SECONDS);
        return;
      } catch (ExecutionException | TimeoutException error) {
        Thread.sleep(50);
      }
    }
    throw new AssertionError("no put of " + key + " succeeded");
  }
}

// Exercises each API group of etcd's official Go client.
//
// Argument: comma-separated endpoints. Prints "kill the leader", then waits for a line on
// stdin that confirms the kill.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   strings.Split(os.Args[1], ","),
		DialTimeout: 5 * time.Second,
	})
	check(err)
	defer client.Close()

	keys(ctx, client)
	transactions(ctx, client)
	leases(ctx, client)
	recipes(ctx, client)
	services(ctx, client)
	leaderFailover(ctx, client)
	users(ctx, client)
	fmt.Println("go: all passed")
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func want(what string, got, expected any) {
	if !reflect.DeepEqual(got, expected) {
		panic(fmt.Sprintf("%s: got %v, want %v", what, got, expected))
	}
}

func get(ctx context.Context, client *clientv3.Client, key string) string {
	found, err := client.Get(ctx, key)
	check(err)
	if len(found.Kvs) == 0 {
		return ""
	}
	return string(found.Kvs[0].Value)
}

func keys(ctx context.Context, client *clientv3.Client) {
	first, err := client.Put(ctx, "greeting", "hello")
	check(err)
	again, err := client.Put(ctx, "greeting", "again", clientv3.WithPrevKV())
	check(err)
	want("previous value", string(again.PrevKv.Value), "hello")
	old, err := client.Get(ctx, "greeting", clientv3.WithRev(first.Header.Revision))
	check(err)
	want("value at the old revision", string(old.Kvs[0].Value), "hello")

	for number := range 10 {
		_, err := client.Put(ctx, fmt.Sprintf("many/%d", number), fmt.Sprint(9-number))
		check(err)
	}
	sorted, err := client.Get(ctx, "many/", clientv3.WithPrefix(), clientv3.WithLimit(3),
		clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend))
	check(err)
	want("count", sorted.Count, int64(10))
	want("key with the smallest value", string(sorted.Kvs[0].Key), "many/9")
	deleted, err := client.Delete(ctx, "many/", clientv3.WithPrefix())
	check(err)
	want("deleted keys", deleted.Deleted, int64(10))

	_, err = client.Compact(ctx, again.Header.Revision)
	check(err)
	_, err = client.Get(ctx, "greeting", clientv3.WithRev(first.Header.Revision))
	want("error for a compacted revision", fmt.Sprint(err),
		"etcdserver: mvcc: required revision has been compacted")
}

func transactions(ctx context.Context, client *clientv3.Client) {
	done, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.Value("greeting"), "=", "again"),
			clientv3.Compare(clientv3.Version("missing"), "=", 0)).
		Then(clientv3.OpPut("won", "yes"), clientv3.OpGet("greeting"),
			clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("nested", "yes")}, nil)).
		Else(clientv3.OpPut("won", "no")).
		Commit()
	check(err)
	want("transaction succeeded", done.Succeeded, true)
	want("value read in the transaction", string(done.Responses[1].GetResponseRange().Kvs[0].Value), "again")
	want("values written in the transaction", get(ctx, client, "won")+get(ctx, client, "nested"), "yesyes")
}

func leases(ctx context.Context, client *clientv3.Client) {
	lease, err := client.Grant(ctx, 60)
	check(err)
	_, err = client.Put(ctx, "leased", "x", clientv3.WithLease(lease.ID))
	check(err)
	alive, err := client.KeepAlive(ctx, lease.ID)
	check(err)
	want("renewed TTL", (<-alive).TTL, int64(60))
	info, err := client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	check(err)
	want("attached key", string(info.Keys[0]), "leased")
	_, err = client.Revoke(ctx, lease.ID)
	check(err)
	want("attached key after revocation", get(ctx, client, "leased"), "")
}

// leaderFailover writes, watches and holds a lock during a leader failover.
func leaderFailover(ctx context.Context, client *clientv3.Client) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(20))
	check(err)
	lock := concurrency.NewMutex(session, "/held")
	check(lock.Lock(ctx))
	watch := client.Watch(clientv3.WithRequireLeader(ctx), "count/", clientv3.WithPrefix())

	killed := make(chan struct{})
	go func() {
		fmt.Println("kill the leader")
		_, err := bufio.NewReader(os.Stdin).ReadString('\n')
		check(err)
		close(killed)
	}()
	last := 0
	for after := 0; after < 200; last++ {
		put(ctx, client, last)
		select {
		case <-killed:
			after++
		default:
		}
	}

	next := 0
	for next < last {
		response, open := <-watch
		if !open || response.Err() != nil {
			// WithRequireLeader cancels the watch when there is no leader, so reopen it.
			watch = client.Watch(ctx, "count/", clientv3.WithPrefix(),
				clientv3.WithRev(revision(ctx, client, next)))
			continue
		}
		for _, event := range response.Events {
			number := 0
			_, err := fmt.Sscanf(string(event.Kv.Key), "count/%d", &number)
			check(err)
			if number > next { // a smaller number is a retry after a lost response
				panic(fmt.Sprintf("the watch skipped %d: it continued with %d", next, number))
			}
			next = max(next, number+1)
		}
	}
	owned, err := client.Txn(ctx).If(lock.IsOwner()).Commit()
	check(err)
	want("lock still held", owned.Succeeded, true)
	check(lock.Unlock(ctx))
	check(session.Close())
}

// put retries until it succeeds. Writing the same key and value twice is harmless.
func put(ctx context.Context, client *clientv3.Client, number int) {
	for {
		short, cancel := context.WithTimeout(ctx, 3*time.Second)
		_, err := client.Put(short, fmt.Sprintf("count/%d", number), "x")
		cancel()
		if err == nil {
			return
		}
		check(ctx.Err())
	}
}

func revision(ctx context.Context, client *clientv3.Client, number int) int64 {
	found, err := client.Get(ctx, fmt.Sprintf("count/%d", number))
	check(err)
	return found.Kvs[0].CreateRevision
}

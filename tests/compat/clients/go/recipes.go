package main

import (
	"context"
	"fmt"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
	"go.etcd.io/etcd/client/v3/leasing"
)

func recipes(ctx context.Context, client *clientv3.Client) {
	one, err := concurrency.NewSession(client, concurrency.WithTTL(30))
	check(err)
	other, err := concurrency.NewSession(client, concurrency.WithTTL(30))
	check(err)
	locks(ctx, one, other)
	elections(ctx, one, other)
	transfers(ctx, client)
	barriers(client, one, other)
	queues(client)
	readers(one, other)
	cached(ctx, client)
	check(one.Close())
	check(other.Close())
}

func locks(ctx context.Context, one, other *concurrency.Session) {
	first, second := concurrency.NewMutex(one, "/lock"), concurrency.NewMutex(other, "/lock")
	check(first.Lock(ctx))
	want("TryLock on a held lock", second.TryLock(ctx), concurrency.ErrLocked)
	got := make(chan error)
	go func() { got <- second.Lock(ctx) }()
	check(first.Unlock(ctx))
	check(<-got)
	check(second.Unlock(ctx))
}

func elections(ctx context.Context, one, other *concurrency.Session) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	first, second := concurrency.NewElection(one, "/vote"), concurrency.NewElection(other, "/vote")
	check(first.Campaign(ctx, "first"))
	seen := second.Observe(ctx)
	want("leader", string((<-seen).Kvs[0].Value), "first")
	check(first.Proclaim(ctx, "still first"))
	want("proclaimed value", string((<-seen).Kvs[0].Value), "still first")
	elected := make(chan error)
	go func() { elected <- second.Campaign(ctx, "second") }()
	check(first.Resign(ctx))
	check(<-elected)
	want("next leader", string((<-seen).Kvs[0].Value), "second")
	check(second.Resign(ctx))
}

// transfers runs STM transfers between two keys from four goroutines.
func transfers(ctx context.Context, client *clientv3.Client) {
	for _, key := range []string{"account/a", "account/b"} {
		_, err := client.Put(ctx, key, "100")
		check(err)
	}
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() {
			for moved := 0; moved < 10; {
				_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
					var a, b int
					fmt.Sscan(stm.Get("account/a"), &a)
					fmt.Sscan(stm.Get("account/b"), &b)
					stm.Put("account/a", fmt.Sprint(a-1))
					stm.Put("account/b", fmt.Sprint(b+1))
					return nil
				})
				// The second read may go to a member that lags behind the first.
				if err != rpctypes.ErrFutureRev {
					check(err)
					moved++
				}
			}
		})
	}
	all.Wait()
	want("balances", get(ctx, client, "account/a")+" "+get(ctx, client, "account/b"), "60 140")
}

func barriers(client *clientv3.Client, one, other *concurrency.Session) {
	barrier := recipe.NewBarrier(client, "barrier")
	check(barrier.Hold())
	passed := make(chan error)
	go func() { passed <- recipe.NewBarrier(client, "barrier").Wait() }()
	check(barrier.Release())
	check(<-passed)

	go func() {
		double := recipe.NewDoubleBarrier(other, "double", 2)
		check(double.Enter())
		passed <- double.Leave()
	}()
	double := recipe.NewDoubleBarrier(one, "double", 2)
	check(double.Enter())
	check(double.Leave())
	check(<-passed)
}

func queues(client *clientv3.Client) {
	queue := recipe.NewQueue(client, "queue")
	for _, word := range []string{"a", "b", "c"} {
		check(queue.Enqueue(word))
	}
	ranked := recipe.NewPriorityQueue(client, "ranked")
	check(ranked.Enqueue("late", 9))
	check(ranked.Enqueue("early", 1))
	order := ""
	for _, next := range []func() (string, error){
		queue.Dequeue, queue.Dequeue, queue.Dequeue, ranked.Dequeue, ranked.Dequeue,
	} {
		word, err := next()
		check(err)
		order += word + " "
	}
	want("dequeue order", order, "a b c early late ")
}

func readers(one, other *concurrency.Session) {
	first, second := recipe.NewRWMutex(one, "shared"), recipe.NewRWMutex(other, "shared")
	check(first.RLock())
	check(second.RLock())
	check(second.RUnlock())
	got := make(chan error)
	go func() { got <- second.Lock() }()
	check(first.RUnlock())
	check(<-got)
	check(second.Unlock())
}

// cached checks that the leasing client's cache is invalidated by another client's write.
func cached(ctx context.Context, client *clientv3.Client) {
	mine, closeMine, err := leasing.NewKV(client, "leasing/")
	check(err)
	defer closeMine()
	theirs, closeTheirs, err := leasing.NewKV(client, "leasing/")
	check(err)
	defer closeTheirs()
	for _, value := range []string{"old", "new"} {
		_, err := theirs.Put(ctx, "cached", value)
		check(err)
		found, err := mine.Get(ctx, "cached")
		check(err)
		want("cached value", string(found.Kvs[0].Value), value)
	}
}

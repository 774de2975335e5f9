// Exercises valkeyrie in the way that Traefik uses it to read its configuration from etcd.
//
// Argument: comma-separated endpoints. Prints "kill the leader", then waits for a line on
// stdin that confirms the kill.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/kvtools/etcdv3"
	"github.com/kvtools/valkeyrie"
	"github.com/kvtools/valkeyrie/store"
)

const (
	root    = "traefik"
	rule    = root + "/http/routers/shop/rule"
	servers = root + "/http/services/shop/loadbalancer/servers/%d/url"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Second)
	defer cancel()
	settings, err := valkeyrie.NewStore(ctx, etcdv3.StoreName, strings.Split(os.Args[1], ","),
		&etcdv3.Config{ConnectionTimeout: 3 * time.Second})
	check(err)
	defer settings.Close()

	exists, err := settings.Exists(ctx, root+"/nothing", nil)
	check(err)
	want("missing key exists", exists, false)
	check(settings.Put(ctx, rule, []byte("Host(`shop.test`)"), nil))
	conditions(ctx, settings)

	changes, err := settings.WatchTree(ctx, root, nil)
	check(err)
	for number := range 3 {
		check(settings.Put(ctx, fmt.Sprintf(servers, number), []byte("http://127.0.0.1"), nil))
	}
	waitForKeys(ctx, settings, changes, 4)
	fmt.Println("kill the leader")
	_, err = bufio.NewReader(os.Stdin).ReadString('\n')
	check(err)
	for number := 3; number < 6; number++ {
		for settings.Put(ctx, fmt.Sprintf(servers, number), []byte("http://127.0.0.1"), nil) != nil {
			check(ctx.Err())
		}
	}
	waitForKeys(ctx, settings, changes, 7)
	check(settings.DeleteTree(ctx, root))
	_, err = settings.List(ctx, root, nil)
	want("tree deleted", errors.Is(err, store.ErrKeyNotFound), true)
	fmt.Println("valkeyrie: all passed")
}

func conditions(ctx context.Context, settings store.Store) {
	pair, err := settings.Get(ctx, rule, &store.ReadOptions{Consistent: true})
	check(err)
	want("rule", string(pair.Value), "Host(`shop.test`)")
	_, newer, err := settings.AtomicPut(ctx, rule, []byte("Host(`new.test`)"), pair, nil)
	check(err)
	_, _, err = settings.AtomicPut(ctx, rule, []byte("late"), pair, nil)
	want("write with a stale version rejected", errors.Is(err, store.ErrKeyModified), true)
	want("version increased", newer.LastIndex > pair.LastIndex, true)

	lock, err := settings.NewLock(ctx, "locks/shop", nil)
	check(err)
	_, err = lock.Lock(ctx)
	check(err)
	check(lock.Unlock(ctx))
}

// waitForKeys lists the tree after each change until it has the given number of keys.
func waitForKeys(ctx context.Context, settings store.Store, changes <-chan []*store.KVPair, keys int) {
	for {
		select {
		case _, open := <-changes:
			want("watch open", open, true)
			pairs, err := settings.List(ctx, root, nil)
			check(err)
			if len(pairs) == keys {
				return
			}
		case <-ctx.Done():
			panic(fmt.Sprintf("timed out waiting for %d keys", keys))
		}
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func want(what string, got, expected any) {
	if got != expected {
		panic(fmt.Sprintf("%s: got %v, want %v", what, got, expected))
	}
}

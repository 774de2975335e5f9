// Exercises each API group of Consul's official Go client.
//
// Argument: a member's address. Prints "kill the leader", then waits for a line on
// stdin that confirms the kill.
package main

import (
	"bufio"
	"fmt"
	"os"
	"reflect"
	"time"

	"github.com/hashicorp/consul/api"
)

func main() {
	client, err := api.NewClient(&api.Config{Address: os.Args[1]})
	check(err)
	services(client)
	keys(client)
	transactions(client)
	semaphore(client)
	leaderFailover(client)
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

func register(client *api.Client, id string, port int) {
	check(client.Agent().ServiceRegister(&api.AgentServiceRegistration{
		ID: id, Name: "go", Tags: []string{"blue"}, Address: "10.0.0.1", Port: port,
		Meta: map[string]string{"zone": "a"}, Check: &api.AgentServiceCheck{TTL: "60s"},
	}))
}

// passing uses blocking queries to wait until count instances pass their checks.
func passing(client *api.Client, count int) []*api.ServiceEntry {
	query := &api.QueryOptions{WaitTime: 30 * time.Second}
	for end := time.Now().Add(time.Minute); time.Now().Before(end); {
		found, meta, err := client.Health().Service("go", "blue", true, query)
		check(err)
		want("known leader", meta.KnownLeader, true)
		if len(found) == count {
			return found
		}
		query.WaitIndex = meta.LastIndex
	}
	panic(fmt.Sprintf("timed out waiting for %d instances", count))
}

func services(client *api.Client) {
	agent := client.Agent()
	name, err := agent.NodeName()
	check(err)
	none, meta, err := client.Health().Service("unknown", "", false, nil)
	check(err)
	want("instances of an unknown service", len(none), 0)
	want("nonzero index", meta.LastIndex > 0, true)

	register(client, "go-1", 8080)
	passing(client, 0)
	go func() { check(agent.UpdateTTL("service:go-1", "it is ready", api.HealthPassing)) }()
	one := passing(client, 1)[0]
	want("node", one.Node.Node, name)
	want("port", one.Service.Port, 8080)
	want("metadata", one.Service.Meta["zone"], "a")
	want("weight", one.Service.Weights.Passing, 1)
	register(client, "go-2", 8081)
	go func() { check(agent.PassTTL("service:go-2", "")) }()
	passing(client, 2)

	status, info, err := agent.AgentHealthServiceByID("go-1")
	check(err)
	want("instance health", status+info.Service.ID, api.HealthPassing+"go-1")
	check(agent.EnableServiceMaintenance("go-1", "a new disk"))
	want("remaining instance", passing(client, 1)[0].Service.ID, "go-2")
	check(agent.DisableServiceMaintenance("go-1"))
	passing(client, 2)
	listed, err := agent.ServicesWithFilter(`Service == "go" and Port == 8081`)
	check(err)
	want("filtered services", len(listed), 1)
	check(agent.ServiceDeregister("go-2"))
	passing(client, 1)
	tags, _, err := client.Catalog().Services(nil)
	check(err)
	want("service tags", tags["go"], []string{"blue"})
}

func keys(client *api.Client) {
	kv := client.KV()
	missing, _, err := kv.Get("go/missing", nil)
	check(err)
	want("missing key", missing == nil, true)
	_, err = kv.Put(&api.KVPair{Key: "go/a", Value: []byte("1"), Flags: 1 << 63}, nil)
	check(err)
	pair, meta, err := kv.Get("go/a", nil)
	check(err)
	want("flags", pair.Flags, uint64(1<<63))
	go func() {
		done, _, err := kv.CAS(&api.KVPair{Key: "go/a", Value: []byte("2"), ModifyIndex: pair.ModifyIndex}, nil)
		check(err)
		want("CAS with the current index", done, true)
	}()
	for string(pair.Value) != "2" {
		pair, meta, err = kv.Get("go/a", &api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: 30 * time.Second})
		check(err)
	}
	done, _, err := kv.CAS(&api.KVPair{Key: "go/a", Value: []byte("3"), ModifyIndex: 1}, nil)
	check(err)
	want("CAS with a stale index", done, false)
	_, err = kv.Put(&api.KVPair{Key: "go/b/c"}, nil)
	check(err)
	names, _, err := kv.Keys("go/", "/", nil)
	check(err)
	want("key names", names, []string{"go/a", "go/b/"})
	pairs, _, err := kv.List("go/", nil)
	check(err)
	want("keys under the prefix", len(pairs), 2)
}

func transactions(client *api.Client) {
	set := &api.KVTxnOp{Verb: api.KVSet, Key: "go/txn", Value: []byte("x")}
	get := &api.KVTxnOp{Verb: api.KVGet, Key: "go/txn"}
	missing := &api.KVTxnOp{Verb: api.KVGet, Key: "go/missing"}
	done, response, _, err := client.Txn().Txn(api.TxnOps{{KV: set}, {KV: missing}}, nil)
	check(err)
	want("failing transaction", done, false)
	want("failing operation", response.Errors[0].OpIndex, 1)
	done, response, _, err = client.Txn().Txn(api.TxnOps{{KV: set}, {KV: get}}, nil)
	check(err)
	want("transaction", done, true)
	want("value read in the transaction", string(response.Results[1].KV.Value), "x")
}

// semaphore has three clients contend for two slots.
func semaphore(client *api.Client) {
	var held []*api.Semaphore
	for range 2 {
		slot, err := client.SemaphorePrefix("go/slots", 2)
		check(err)
		_, err = slot.Acquire(nil)
		check(err)
		held = append(held, slot)
	}
	third, err := client.SemaphorePrefix("go/slots", 2)
	check(err)
	got := make(chan struct{})
	go func() {
		_, err := third.Acquire(nil)
		check(err)
		close(got)
	}()
	select {
	case <-got:
		panic("three clients hold two slots")
	case <-time.After(200 * time.Millisecond):
	}
	check(held[0].Release())
	<-got
	check(held[1].Release())
	check(third.Release())
	check(third.Destroy())
}

// leaderFailover checks that a held lock survives a leader failover.
func leaderFailover(client *api.Client) {
	options := func() *api.LockOptions {
		return &api.LockOptions{Key: "go/lock", SessionTTL: "20s", MonitorRetries: 5}
	}
	mine, err := client.LockOpts(options())
	check(err)
	lost, err := mine.Lock(nil)
	check(err)
	fmt.Println("kill the leader")
	_, err = bufio.NewReader(os.Stdin).ReadString('\n')
	check(err)

	other, err := client.LockOpts(options())
	check(err)
	got := make(chan struct{})
	go func() {
		_, err := other.Lock(nil)
		check(err)
		close(got)
	}()
	select {
	case <-lost:
		panic("lost the lock")
	case <-got:
		panic("two clients hold the same lock")
	case <-time.After(time.Second):
	}
	check(mine.Unlock())
	<-got
	check(other.Unlock())
	check(other.Destroy())
	want("instance after the failover", passing(client, 1)[0].Service.ID, "go-1")
	check(client.Agent().ServiceDeregister("go-1"))
	passing(client, 0)
	_, err = client.KV().DeleteTree("go/", nil)
	check(err)
}

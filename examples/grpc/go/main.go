// This example registers an instance, sends its heartbeats, and watches a service and a key. When a
// member fails, it resumes on the next one. See docs/how-to/grpc-clients.md.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"maps"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	registryv1 "registry-example/gen/kvstore/registry/v1"
)

const (
	service = "payment"
	address = "127.0.0.1"
	port    = 8080
	key     = "/config/payment"

	// The TTL leaves time for a heartbeat to time out and for its retries on other members.
	ttl               = 10 * time.Second
	heartbeatInterval = 2 * time.Second
	callTimeout       = 2 * time.Second
	retryDelay        = 500 * time.Millisecond
)

// permanent lists the errors that another member would return too.
var permanent = []codes.Code{
	codes.InvalidArgument, codes.NotFound, codes.FailedPrecondition,
	codes.PermissionDenied, codes.Unauthenticated,
}

// client holds the state that outlives a connection.
type client struct {
	endpoints []string
	member    int // the index of the endpoint in use

	name  *registryv1.InstanceName
	owner *registryv1.Owner

	instances       map[string]*registryv1.Instance // the routable instances by ID
	serviceRevision int64                           // the service is known up to this revision

	value       *mvccpb.KeyValue // nil if the key does not exist
	keyRevision int64            // the key is known up to this revision
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: registry-example INSTANCE_ID")
	}
	c := &client{
		endpoints: strings.Split(cmp.Or(os.Getenv("KVSTORE_ENDPOINTS"), "127.0.0.1:2379"), ","),
		name:      &registryv1.InstanceName{Service: service, Id: os.Args[1]},
		owner:     &registryv1.Owner{Token: rand.Text(), Address: address, Port: port},
		instances: map[string]*registryv1.Instance{},
	}

	// With hasleader, a member that has lost its leader fails calls instead of serving stale data.
	base := metadata.AppendToOutgoingContext(context.Background(), "hasleader", "true")
	if token := os.Getenv("KVSTORE_TOKEN"); token != "" {
		base = metadata.AppendToOutgoingContext(base, "token", token)
	}

	running, stop := signal.NotifyContext(base, os.Interrupt, syscall.SIGTERM)
	err := c.withFailover(running, c.run)
	isInterrupted := running.Err() != nil
	stop()

	leaving, cancel := context.WithTimeout(base, ttl)
	defer cancel()
	if err := c.withFailover(leaving, c.deregister); err != nil {
		log.Printf("cannot deregister: %v", err)
	}
	if !isInterrupted {
		log.Fatal(err)
	}
}

// withFailover runs work on one member after another, until it succeeds, it fails permanently or
// the context ends.
func (c *client) withFailover(ctx context.Context, work func(context.Context, *grpc.ClientConn) error) error {
	for ctx.Err() == nil {
		endpoint := c.endpoints[c.member]
		conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return err
		}
		err = work(ctx, conn)
		conn.Close()
		if err == nil || ctx.Err() != nil || slices.Contains(permanent, status.Code(err)) {
			return err
		}
		log.Printf("%s failed, trying the next member: %v", endpoint, err)
		c.member = (c.member + 1) % len(c.endpoints)
		time.Sleep(retryDelay)
	}
	return ctx.Err()
}

// run cancels all three tasks when one fails, so a heartbeat that times out also moves the watches
// away from a member that hangs.
func (c *client) run(ctx context.Context, conn *grpc.ClientConn) error {
	tasks, ctx := errgroup.WithContext(ctx)
	tasks.Go(func() error { return c.stayRegistered(ctx, conn) })
	tasks.Go(func() error { return c.watchService(ctx, conn) })
	tasks.Go(func() error { return c.watchKey(ctx, conn) })
	return tasks.Wait()
}

func (c *client) stayRegistered(ctx context.Context, conn *grpc.ClientConn) error {
	for {
		if err := c.renew(ctx, registryv1.NewRegistryClient(conn)); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(heartbeatInterval):
		}
	}
}

// renew sends a heartbeat, or registers the instance if it is new or has expired.
func (c *client) renew(ctx context.Context, registry registryv1.RegistryClient) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if c.owner.Lease != 0 {
		response, err := registry.Heartbeat(ctx, &registryv1.HeartbeatRequest{Leases: []int64{c.owner.Lease}})
		if err != nil || response.TtlS[0] > 0 {
			return err
		}
	}
	response, err := registry.Register(ctx, &registryv1.RegisterRequest{
		Owner: c.owner,
		Instance: &registryv1.Instance{
			Name:    c.name,
			Address: address,
			Ports:   []*registryv1.Port{{Name: "http", Number: port}},
			TtlS:    uint32(ttl.Seconds()),
		},
	})
	if err != nil {
		return err
	}
	c.owner.Lease = response.Instance.Lease
	fmt.Println("registered", c.name.Id)
	return nil
}

func (c *client) deregister(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	request := &registryv1.DeregisterRequest{Name: c.name, Owner: c.owner}
	_, err := registryv1.NewRegistryClient(conn).Deregister(ctx, request)
	return err
}

func (c *client) watchService(ctx context.Context, conn *grpc.ClientConn) error {
	stream, err := registryv1.NewRegistryClient(conn).Watch(ctx, &registryv1.WatchRequest{
		Service:       &registryv1.ServiceName{Service: service},
		AfterRevision: c.serviceRevision,
	})
	if err != nil {
		return err
	}
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.IsSnapshot {
			clear(c.instances)
			for _, instance := range response.Snapshot {
				c.instances[instance.Name.Id] = instance
			}
		}
		for _, event := range response.Events {
			id := event.Instance.Name.Id
			if event.Left {
				delete(c.instances, id)
			} else {
				c.instances[id] = event.Instance
			}
			fmt.Printf("service: %s %s at revision %d\n", id, event.Event, event.Revision)
		}
		if !response.IsProgress {
			fmt.Printf("routable: [%s]\n", strings.Join(slices.Sorted(maps.Keys(c.instances)), ", "))
		}
		c.serviceRevision = response.Revision
	}
}

func (c *client) watchKey(ctx context.Context, conn *grpc.ClientConn) error {
	for {
		if c.keyRevision == 0 {
			if err := c.readKey(ctx, conn); err != nil {
				return err
			}
		}
		if err := c.watchKeyUntilCompacted(ctx, conn); err != nil {
			return err
		}
		log.Print("the missed changes were compacted, reading the key again")
		c.keyRevision = 0
	}
}

func (c *client) readKey(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	response, err := etcdserverpb.NewKVClient(conn).Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(key)})
	if err != nil {
		return err
	}
	if len(response.Kvs) == 0 {
		c.setValue(nil)
	} else {
		c.setValue(response.Kvs[0])
	}
	c.keyRevision = response.Header.Revision
	return nil
}

func (c *client) watchKeyUntilCompacted(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := etcdserverpb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	// If Send fails, Recv returns the cause.
	_ = stream.Send(&etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{
		CreateRequest: &etcdserverpb.WatchCreateRequest{Key: []byte(key), StartRevision: c.keyRevision + 1},
	}})
	for {
		response, err := stream.Recv()
		switch {
		case err != nil:
			return err
		case response.CompactRevision > 0:
			return nil
		case strings.Contains(response.CancelReason, "PermissionDenied"):
			return status.Error(codes.PermissionDenied, response.CancelReason)
		case response.Canceled:
			return status.Error(codes.Unavailable, response.CancelReason)
		}
		// The header's revision can be ahead of the events sent so far, so it is not used.
		for _, event := range response.Events {
			if event.Type == mvccpb.Event_DELETE {
				c.setValue(nil)
			} else {
				c.setValue(event.Kv)
			}
			c.keyRevision = event.Kv.ModRevision
		}
	}
}

// setValue reports the key's value, unless it is already known.
func (c *client) setValue(value *mvccpb.KeyValue) {
	if value.GetModRevision() == c.value.GetModRevision() {
		return
	}
	c.value = value
	if value == nil {
		fmt.Println("key: deleted")
	} else {
		fmt.Printf("key: %s at revision %d\n", value.Value, value.ModRevision)
	}
}

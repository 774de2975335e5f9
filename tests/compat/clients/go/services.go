package main

import (
	"context"
	"net"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

// services resolves two gRPC servers through etcd's resolver, then removes one.
func services(ctx context.Context, client *clientv3.Client) {
	manager, err := endpoints.NewManager(client, "shop")
	check(err)
	addresses := []string{serve(), serve()}
	for _, address := range addresses {
		check(manager.AddEndpoint(ctx, "shop/"+address, endpoints.Endpoint{Addr: address}))
	}

	names, err := resolver.NewBuilder(client)
	check(err)
	connection, err := grpc.NewClient("etcd:///shop", grpc.WithResolvers(names),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`))
	check(err)
	defer connection.Close()
	reached(ctx, connection, addresses)
	check(manager.DeleteEndpoint(ctx, "shop/"+addresses[0]))
	reached(ctx, connection, addresses[1:])
}

func serve() string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	return listener.Addr().String()
}

// reached waits until ten consecutive calls reach exactly these servers.
func reached(ctx context.Context, connection *grpc.ClientConn, addresses []string) {
	for {
		seen := map[string]bool{}
		for range 10 {
			var server peer.Peer
			_, err := grpc_health_v1.NewHealthClient(connection).Check(ctx,
				&grpc_health_v1.HealthCheckRequest{}, grpc.Peer(&server), grpc.WaitForReady(true))
			check(err)
			seen[server.Addr.String()] = true
		}
		all := len(seen) == len(addresses)
		for _, address := range addresses {
			all = all && seen[address]
		}
		if all {
			return
		}
		check(ctx.Err())
		time.Sleep(10 * time.Millisecond)
	}
}

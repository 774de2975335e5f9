package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// users checks that a client reauthenticates automatically after a role change invalidates its JWT.
func users(ctx context.Context, client *clientv3.Client) {
	for _, name := range []string{"root", "al"} {
		_, err := client.UserAdd(ctx, name, name)
		check(err)
		_, err = client.UserGrantRole(ctx, name, "root")
		check(err)
	}
	_, err := client.AuthEnable(ctx)
	check(err)
	root, al := logIn(client, "root"), logIn(client, "al")
	defer root.Close()
	defer al.Close()
	for number := range 3 {
		_, err := root.RoleAdd(ctx, fmt.Sprintf("role-%d", number))
		check(err)
		_, err = al.Put(ctx, "by-al", fmt.Sprint(number))
		check(err)
		want("value read by al", get(ctx, al, "by-al"), fmt.Sprint(number))
	}
	_, err = root.AuthDisable(ctx)
	check(err)
}

func logIn(client *clientv3.Client, name string) *clientv3.Client {
	authenticated, err := clientv3.New(clientv3.Config{
		Endpoints:   client.Endpoints(),
		DialTimeout: 5 * time.Second,
		Username:    name,
		Password:    name,
	})
	check(err)
	return authenticated
}

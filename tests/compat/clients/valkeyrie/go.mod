module traefik

go 1.27

// The versions that Traefik 3.7.13 uses.
require (
	github.com/kvtools/etcdv3 v1.0.3
	github.com/kvtools/valkeyrie v1.0.0
	go.etcd.io/etcd/client/v3 v3.6.14
	google.golang.org/grpc v1.83.2
)

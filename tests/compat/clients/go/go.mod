module unchanged

go 1.27

require (
	go.etcd.io/etcd/api/v3 v3.7.5
	go.etcd.io/etcd/client/v3 v3.7.5
	google.golang.org/grpc v1.86.0
)

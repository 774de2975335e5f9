module etcdutl

go 1.27

require go.etcd.io/etcd/etcdutl/v3 v3.7.5

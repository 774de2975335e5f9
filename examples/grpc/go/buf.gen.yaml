# `buf generate` writes the registry's client to gen/. The client of etcd's API is not generated,
# because the module go.etcd.io/etcd/api/v3 provides it.
version: v2
inputs:
  - proto_file: ../../../protos/registry.proto
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen
  - local: [go, tool, protoc-gen-go-grpc]
    out: gen

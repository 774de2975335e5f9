// Links etcd's client and gRPC's standard services, and lists the services that are registered.
// The test adds a file that imports the packages generated from kvstore's own protos.
package main

import (
	"fmt"

	_ "go.etcd.io/etcd/client/v3"
	_ "google.golang.org/grpc/health"
	_ "google.golang.org/grpc/reflection"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

func main() {
	for file := range protoregistry.GlobalFiles.RangeFiles {
		printServices(file.Services())
	}
}

func printServices(services protoreflect.ServiceDescriptors) {
	for i := range services.Len() {
		fmt.Println(services.Get(i).FullName())
	}
}

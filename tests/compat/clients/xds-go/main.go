// A proxyless gRPC client that calls services through `xds:///NAME`. Each input line has a target
// and a call count. Each output line has the server name or the error status of each call.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/credentials/xds"
	"google.golang.org/grpc/status"
	_ "google.golang.org/grpc/xds"
)

// rawCodec is a codec that passes bytes through unchanged.
type rawCodec struct{}

func (rawCodec) Name() string                        { return "proto" }
func (rawCodec) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }
func (rawCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = data
	return nil
}

func main() {
	credentials, err := xds.NewClientCredentials(
		xds.ClientOptions{FallbackCreds: insecure.NewCredentials()})
	if err != nil {
		panic(err)
	}
	channels := map[string]*grpc.ClientConn{}
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		var target string
		var times int
		if _, err := fmt.Sscan(lines.Text(), &target, &times); err != nil {
			panic(err)
		}
		if channels[target] == nil {
			channels[target], err = grpc.NewClient(
				"xds:///"+target, grpc.WithTransportCredentials(credentials))
			if err != nil {
				panic(err)
			}
		}
		found := []string{}
		for range times {
			found = append(found, buy(channels[target]))
		}
		fmt.Println(strings.Join(found, " "))
	}
}

func buy(channel *grpc.ClientConn) string {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var request, response []byte
	err := channel.Invoke(ctx, "/tests.Shop/Buy", &request, &response, grpc.ForceCodec(rawCodec{}))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return status.Code(err).String()
	}
	return string(response)
}

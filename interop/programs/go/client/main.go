// Calls a method on a Unix socket, dialling in one of the ways that Go programs use.
// Arguments and output are described in interop/local/clients.py.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

func main() {
	way, socket, method := os.Args[1], os.Args[2], os.Args[3]
	calls, err := strconv.Atoi(os.Args[4])
	if err != nil {
		panic(err)
	}
	connection, err := dial(way, socket)
	if err != nil {
		panic(err)
	}
	// A message without fields keeps the bytes of those it does not know.
	answer := &emptypb.Empty{}
	answered := 0
	for answered < calls && err == nil {
		key, value := fmt.Sprintf("x-interop-%d", answered%50), strings.Repeat(fmt.Sprintf("%d/", answered), answered%80)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		err = connection.Invoke(metadata.AppendToOutgoingContext(ctx, key, value), method, &emptypb.Empty{}, answer)
		cancel()
		if err == nil {
			answered++
		}
	}
	text := fmt.Sprintf("%x", answer.ProtoReflect().GetUnknown())
	if err != nil {
		text = status.Convert(err).Message()
	}
	fmt.Printf("%s\t%d\t%d\t%s\n", grpc.Version, answered, status.Code(err), text)
}

func dial(way, socket string) (*grpc.ClientConn, error) {
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	unix := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "unix", socket)
	})
	switch way {
	// The kubelet uses Dial, which, unlike NewClient, takes a path as it is.
	case "kubelet, registration":
		return grpc.Dial(socket, plaintext, unix)
	case "kubelet up to 1.28, registration":
		return grpc.Dial(socket, plaintext, unix, grpc.WithAuthority(socket))
	case "kubelet, CSI":
		return grpc.Dial(socket, plaintext, unix, grpc.WithAuthority("localhost"))
	case "passthrough:///":
		return grpc.NewClient(way+socket, plaintext, unix)
	default: // unix:/ and unix:///
		return grpc.NewClient(strings.TrimSuffix(way, "/")+socket, plaintext)
	}
}

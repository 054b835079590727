// Runs an older kubelet's code for finding and registering plugins, and prints what happens to them.
//
// usage: kubelet PLUGINS_REGISTRY REFUSE
//
// While the file REFUSE exists, plugins are refused.
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"k8s.io/kubernetes/pkg/kubelet/pluginmanager/cache"
	"k8s.io/kubernetes/pkg/kubelet/pluginmanager/operationexecutor"
	"k8s.io/kubernetes/pkg/kubelet/pluginmanager/pluginwatcher"
	"k8s.io/kubernetes/pkg/kubelet/pluginmanager/reconciler"
)

func main() {
	// As pluginmanager.NewPluginManager does it. That package needs most of the kubelet, so its parts are used here.
	actual, desired := cache.NewActualStateOfWorld(), cache.NewDesiredStateOfWorld()
	executor := operationexecutor.NewOperationExecutor(operationexecutor.NewOperationGenerator(nil))
	loop := reconciler.NewReconciler(executor, time.Second, desired, actual)
	loop.AddHandler("CSIPlugin", handler{refuse: os.Args[2]})
	if err := pluginwatcher.NewWatcher(os.Args[1], desired).Start(nil); err != nil {
		panic(err)
	}
	loop.Run(nil)
}

// Calls the plugin as the kubelet's handler of CSI plugins does, but writes no CSINode.
type handler struct{ refuse string }

func (h handler) ValidatePlugin(string, string, []string) error {
	return nil
}

func (h handler) RegisterPlugin(name, endpoint string, _ []string, _ *time.Duration) error {
	ctx := context.Background()
	if _, err := os.Stat(h.refuse); err == nil {
		fmt.Println("refused", name)
		return errors.New("refused by interop")
	}
	connection, err := grpc.Dial(endpoint,
		grpc.WithAuthority("localhost"),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, path string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "unix", path)
		}))
	if err != nil {
		return err
	}
	defer connection.Close()
	if _, err := csi.NewNodeClient(connection).NodeGetInfo(ctx, &csi.NodeGetInfoRequest{}); err != nil {
		return err
	}
	fmt.Println("registered", name)
	return nil
}

func (h handler) DeRegisterPlugin(name string) {
	fmt.Println("deregistered", name)
}

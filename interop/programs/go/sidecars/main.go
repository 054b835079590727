// Stand-ins that make the calls of the Kubernetes sidecars, with the library that those use.
//
// usage: sidecars registrar SOCKET PLUGINS_REGISTRY   node-driver-registrar
//
//	sidecars livenessprobe SOCKET ADDRESS        livenessprobe
//	sidecars wait SOCKET                         what all other sidecars do first
//	sidecars plugin SOCKET PLUGINS_REGISTRY NAME NODE_ID KEY VALUE   a plugin that registers itself, whatever it says
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/kubernetes-csi/csi-lib-utils/connection"
	"github.com/kubernetes-csi/csi-lib-utils/metrics"
	"github.com/kubernetes-csi/csi-lib-utils/rpc"
	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

// The default of livenessprobe's --probe-timeout
const probeTimeout = 3 * time.Second

func main() {
	role, socket := os.Args[1], os.Args[2]
	if role == "plugin" {
		info := &csi.NodeGetInfoResponse{
			NodeId:             os.Args[5],
			AccessibleTopology: &csi.Topology{Segments: map[string]string{os.Args[6]: os.Args[7]}},
		}
		server := grpc.NewServer()
		csi.RegisterNodeServer(server, node{info: info})
		go serve(server, socket)
		// The kubelet keeps its backoff for a socket's path, so a refusal must not delay the next plugin.
		register(os.Args[4], socket, fmt.Sprintf("plugin-%d", os.Getpid()))
		return
	}
	ctx := context.Background()
	// One for the process, as in livenessprobe: component-base keeps each registry of metrics until the process ends.
	// node-driver-registrar has none.
	var manager metrics.CSIMetricsManager
	if role != "registrar" {
		manager = metrics.NewCSIMetricsManagerForSidecar("")
	}
	plugin, err := connection.Connect(ctx, socket, manager, connection.WithTimeout(0))
	check(err)
	if role == "wait" {
		check(rpc.ProbeForever(ctx, plugin, time.Second))
		return
	}
	driver, err := rpc.GetDriverName(ctx, plugin)
	check(err)
	if role == "registrar" {
		register(driver, socket, driver)
		return
	}
	check(plugin.Close())
	http.HandleFunc("/healthz", func(w http.ResponseWriter, request *http.Request) { healthz(w, request, socket, manager) })
	check(http.ListenAndServe(os.Args[3], nil))
}

// Serves until SIGTERM. A registration fails if the kubelet gets no reply to NotifyRegistrationStatus, so replies are
// sent before this returns.
func register(driver, socket, name string) {
	server := grpc.NewServer()
	registration.RegisterRegistrationServer(server, registrar{driver: driver, socket: socket})
	stopped, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	go serve(server, filepath.Join(os.Args[3], name+"-reg.sock"))
	<-stopped.Done()
	server.GracefulStop()
}

func serve(server *grpc.Server, socket string) {
	listener, err := net.Listen("unix", socket)
	check(err)
	check(server.Serve(listener))
}

type node struct {
	csi.UnimplementedNodeServer
	info *csi.NodeGetInfoResponse
}

func (n node) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return n.info, nil
}

type registrar struct {
	registration.UnimplementedRegistrationServer
	driver, socket string
}

func (r registrar) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{
		Type: registration.CSIPlugin, Name: r.driver, Endpoint: r.socket, SupportedVersions: []string{"1.0.0"},
	}, nil
}

func (registrar) NotifyRegistrationStatus(_ context.Context, status *registration.RegistrationStatus,
) (*registration.RegistrationStatusResponse, error) {
	if status.PluginRegistered {
		fmt.Println("registered")
	} else {
		fmt.Println("refused:", status.Error)
	}
	return &registration.RegistrationStatusResponse{}, nil
}

// Opens a connection for each request, as livenessprobe does.
func healthz(w http.ResponseWriter, request *http.Request, socket string, manager metrics.CSIMetricsManager) {
	ctx, cancel := context.WithTimeout(request.Context(), probeTimeout)
	defer cancel()
	plugin, err := connection.Connect(ctx, socket, manager, connection.WithTimeout(probeTimeout))
	if err == nil {
		defer plugin.Close()
		var ready bool
		if ready, err = rpc.Probe(ctx, plugin); err == nil && !ready {
			err = errors.New("not ready")
		}
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	fmt.Fprint(w, "ok")
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

// A Node service that stages disks with k8s.io/mount-utils, as most drivers in Go do, and a client for any Node service.
//
//	mount-utils serve SOCKET DEVICES
//	mount-utils stage|unstage SOCKET VOLUME PATH FS_TYPE
//
// The client prints the gRPC code and the message.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	mount "k8s.io/mount-utils"
	"k8s.io/utils/exec"
)

func main() {
	verb, socket := os.Args[1], os.Args[2]
	if verb == "serve" {
		log.Fatal(serve(socket, os.Args[3]))
	}
	answer := status.Convert(call(verb, socket, os.Args[3], os.Args[4], os.Args[5]))
	fmt.Println(answer.Code(), answer.Message())
}

type node struct {
	csi.UnimplementedNodeServer
	mounter *mount.SafeFormatAndMount
	// Has a link for each volume
	devices string
}

func serve(socket, devices string) error {
	listener, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	mounter := mount.NewSafeFormatAndMount(mount.NewWithoutSystemd(""), exec.New())
	csi.RegisterNodeServer(server, node{mounter: mounter, devices: devices})
	return server.Serve(listener)
}

func (n node) NodeStageVolume(_ context.Context, request *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	device, fsType := filepath.Join(n.devices, request.VolumeId), request.VolumeCapability.GetMount().FsType
	return &csi.NodeStageVolumeResponse{}, n.mounter.FormatAndMount(device, request.StagingTargetPath, fsType, nil)
}

func (n node) NodeUnstageVolume(_ context.Context, request *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	return &csi.NodeUnstageVolumeResponse{}, mount.CleanupMountPoint(request.StagingTargetPath, n.mounter, true)
}

func call(verb, socket, volume, path, fsType string) error {
	connection, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	client := csi.NewNodeClient(connection)
	// As long as the kubelet waits
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	if verb == "unstage" {
		_, err = client.NodeUnstageVolume(ctx, &csi.NodeUnstageVolumeRequest{VolumeId: volume, StagingTargetPath: path})
		return err
	}
	capability := &csi.VolumeCapability{
		AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{FsType: fsType}},
		AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
	}
	_, err = client.NodeStageVolume(ctx, &csi.NodeStageVolumeRequest{VolumeId: volume, StagingTargetPath: path, VolumeCapability: capability})
	return err
}

// A CSI node plug-in with its own registrar, for the stories: csi NAME ROOT DATA.
//
// A volume is the folder DATA/HANDLE, or /dev/null in Block mode.
// Requests are appended to DATA/calls as "METHOD JSON". While the file DATA/hang-METHOD
// exists that method waits; while DATA/skip-METHOD exists it reports success and does nothing.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"path"
	"syscall"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

var name, root, data = os.Args[1], os.Args[2], os.Args[3]

type driver struct {
	csi.UnimplementedNodeServer
	registration.UnimplementedRegistrationServer
}

func (*driver) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: name, SupportedVersions: []string{"1.0.0"}}, nil
}

func (*driver) NotifyRegistrationStatus(context.Context, *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	return nil, nil
}

func (*driver) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	topology := &csi.Topology{Segments: map[string]string{"rack": "r1"}}
	return &csi.NodeGetInfoResponse{NodeId: "machine-1", MaxVolumesPerNode: 7, AccessibleTopology: topology}, nil
}

func (*driver) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	can := func(what csi.NodeServiceCapability_RPC_Type) *csi.NodeServiceCapability {
		return &csi.NodeServiceCapability{Type: &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: what}}}
	}
	return &csi.NodeGetCapabilitiesResponse{Capabilities: []*csi.NodeServiceCapability{
		can(csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME), can(csi.NodeServiceCapability_RPC_EXPAND_VOLUME),
	}}, nil
}

func (*driver) NodeStageVolume(_ context.Context, r *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	return nil, bind(path.Join(data, r.VolumeId), r.StagingTargetPath)
}

func (*driver) NodePublishVolume(_ context.Context, r *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	if r.VolumeCapability.GetBlock() != nil {
		os.WriteFile(r.TargetPath, nil, 0o600)
		return nil, bind("/dev/null", r.TargetPath)
	}
	if r.StagingTargetPath == "" {
		return nil, bind(path.Join(data, r.VolumeId), r.TargetPath)
	}
	return nil, bind(r.StagingTargetPath, r.TargetPath)
}

func (*driver) NodeExpandVolume(context.Context, *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	return nil, nil
}

func (*driver) NodeUnpublishVolume(_ context.Context, r *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	return nil, unbind(r.TargetPath)
}

func (*driver) NodeUnstageVolume(_ context.Context, r *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	return nil, unbind(r.StagingTargetPath)
}

func bind(source, target string) error {
	os.Mkdir(source, 0o755)
	os.Mkdir(target, 0o755)
	if os.SameFile(stat(source), stat(target)) {
		return nil
	}
	return syscall.Mount(source, target, "", syscall.MS_BIND, "")
}

func unbind(target string) error {
	if err := syscall.Unmount(target, 0); !errors.Is(err, syscall.EINVAL) && !errors.Is(err, syscall.ENOENT) {
		return err
	}
	return nil
}

// stat is nil for what does not exist.
func stat(file string) os.FileInfo {
	info, _ := os.Stat(file)
	return info
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	calls := must(os.OpenFile(path.Join(data, "calls"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	server := grpc.NewServer(grpc.UnaryInterceptor(func(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		method := path.Base(info.FullMethod)
		fmt.Fprintf(calls, "%s %s\n", method, must(json.Marshal(request)))
		for stat(path.Join(data, "hang-"+method)) != nil {
			time.Sleep(50 * time.Millisecond)
		}
		if stat(path.Join(data, "skip-"+method)) != nil {
			return &emptypb.Empty{}, nil
		}
		return handle(ctx, request)
	}))
	csi.RegisterNodeServer(server, &driver{})
	registration.RegisterRegistrationServer(server, &driver{})
	socket := path.Join(root, "plugins_registry", name+".sock")
	os.Remove(socket)
	log.Fatal(server.Serve(must(net.Listen("unix", socket))))
}

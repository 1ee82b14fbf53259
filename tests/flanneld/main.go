// Flanneld runs flannel's packages for VXLAN and IPv4, with some of the flags of flannel's own command.
// That command also needs a C compiler and the SDK of a cloud, which not every module proxy serves.
package main

import (
	"context"
	"flag"
	"log"
	"os/signal"
	"sync"
	"syscall"

	"github.com/flannel-io/flannel/pkg/backend"
	"github.com/flannel-io/flannel/pkg/ip"
	"github.com/flannel-io/flannel/pkg/ipmatch"
	"github.com/flannel-io/flannel/pkg/subnet/kube"
	"github.com/flannel-io/flannel/pkg/trafficmngr"
	"github.com/flannel-io/flannel/pkg/trafficmngr/iptables"
	"github.com/flannel-io/flannel/pkg/trafficmngr/nftables"

	_ "github.com/flannel-io/flannel/pkg/backend/vxlan"
)

var (
	fromNodes     = flag.Bool("kube-subnet-mgr", false, "take the subnets from the Nodes; required")
	kubeconfig    = flag.String("kubeconfig-file", "", "credentials (default: those of the pod)")
	configFile    = flag.String("net-config-path", "", "JSON file that describes the network")
	subnetFile    = flag.String("subnet-file", "/run/flannel/subnet.env", "file to write for the CNI plug-in")
	uplink        = flag.String("iface", "", "interface to the other nodes (default: that of the default route)")
	masquerades   = flag.Bool("ip-masq", false, "masquerade traffic that leaves the network")
	setsCondition = flag.Bool("set-node-network-unavailable", true, "set the Node's condition NetworkUnavailable to False")
	resyncSeconds = flag.Int("iptables-resync", 5, "seconds between repairs of the firewall rules")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	flag.Parse()
	if !*fromNodes {
		log.Fatal("--kube-subnet-mgr is required")
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	subnets := must(kube.NewSubnetManager(ctx, "", *kubeconfig, "flannel.alpha.coreos.com", *configFile, *setsCondition))
	config := must(subnets.GetNetworkConfig(ctx))
	link := must(ipmatch.LookupExtIface(*uplink, "", "", must(ipmatch.GetIPFamily(true, false)), ipmatch.PublicIPOpts{}))
	var tasks sync.WaitGroup
	network := must(must(backend.NewManager(ctx, subnets, link).GetBackend(config.BackendType)).RegisterNetwork(ctx, &tasks, config))
	own := network.Lease()

	var firewall trafficmngr.TrafficManager = &iptables.IPTablesManager{}
	if config.EnableNFTables {
		check(firewall.CleanUp(ctx))
		firewall = &nftables.NFTablesManager{}
	}
	check(firewall.Init(ctx))
	var none ip.IP6Net
	if *masquerades {
		// A node of a test never changes its subnet, so the previous ranges are the present ones.
		check(firewall.SetupAndEnsureMasqRules(ctx, config.Network, own.Subnet, config.Network, none, none, none, own, *resyncSeconds, false))
	}
	firewall.SetupAndEnsureForwardRules(ctx, config.Network, none, *resyncSeconds)

	check(subnets.HandleSubnetFile(*subnetFile, config, *masquerades, own.Subnet, none, network.MTU()))
	go network.Run(ctx)
	check(subnets.CompleteLease(ctx, own, &tasks))
	<-ctx.Done()
}

# shellcheck shell=bash disable=SC2154
# Two hosts with Flannel and kube-proxy, and a pod on each, for comparison with those of pod-pair.sh. Source that file first.
# A Coracle server without a node serves their API. A pod is a network namespace that Flannel's CNI plug-in attaches.

install_flannel() {
	install_packages containernetworking-plugins iptables nftables
	require_program micromamba "it installs kube-proxy from conda-forge"
	install_from_conda kube-proxy kubernetes-node=1.34.3
	flannel=$("$here/../support/flannel")
}

flannel_versions() {
	echo "Flannel $(awk '$1 ~ /flannel-io\/flannel$/ { print $2 } $2 ~ /flannel-io\/flannel$/ { print $3 }' "$here/../flanneld/go.mod")" \
		"with kube-proxy $("$tools/kube-proxy/bin/kube-proxy" --version | cut -d' ' -f2) in its nftables mode"
}

add_namespace() { # name
	ip netns add "$1"
	namespaces+=("$1")
	ip -n "$1" link set lo up
}

# The pod of host fN has the address 10.42.N.2 and the namespace `hosts netns fN-pod`.
start_flannel_node() { # number
	local name=f$1 address=$NETWORK.1$1 host pod enter
	host=$(hosts netns "$name")
	pod=$host-pod
	enter=(nsenter --net="/run/netns/$host")
	mkdir "$dir/$name"
	add_namespace "$host"
	ip -n "${host%-*}" link add "$name" up master br0 type veth peer name eth0 netns "$host"
	printf '%s\n' "address add $address/24 dev eth0" 'link set eth0 up' "route add default via $NETWORK.254" | ip -n "$host" -batch -
	"${enter[@]}" sysctl -qw net.ipv4.ip_forward=1
	# flanneld needs a Node that has annotations, as a kubelet makes it.
	create "{apiVersion: v1, kind: Node, metadata: {name: $name, annotations: {benchmark: overlay}},
		spec: {podCIDR: 10.42.$1.0/24, podCIDRs: [10.42.$1.0/24]}}"
	kube patch node "$name" --subresource=status -p "{\"status\": {\"addresses\": [{\"type\": \"InternalIP\", \"address\": \"$address\"}]}}"
	"${enter[@]}" env NODE_NAME="$name" "$flannel/flanneld" --kube-subnet-mgr --kubeconfig-file "$dir/kubeconfig" --ip-masq \
		--net-config-path "$dir/network.json" --subnet-file "$dir/$name/subnet.env" >"$dir/$name/flanneld.log" 2>&1 &
	servers+=($!)
	"${enter[@]}" "$tools/kube-proxy/bin/kube-proxy" --kubeconfig "$dir/kubeconfig" --proxy-mode nftables --cluster-cidr 10.42.0.0/16 \
		--hostname-override "$name" --conntrack-max-per-core 0 >"$dir/$name/kube-proxy.log" 2>&1 &
	servers+=($!)
	await 60 test -s "$dir/$name/subnet.env" || fail "flanneld did not start: $(tail -n20 "$dir/$name/flanneld.log")"
	add_namespace "$pod"
	jq -n --arg folder "$dir/$name" '{cniVersion: "0.4.0", name: "pods", type: "flannel", subnetFile: "\($folder)/subnet.env",
		dataDir: $folder, ipam: {dataDir: $folder}, delegate: {hairpinMode: true, isDefaultGateway: true}}' |
		"${enter[@]}" env CNI_COMMAND=ADD CNI_CONTAINERID="$pod" CNI_NETNS="/run/netns/$pod" CNI_IFNAME=eth0 CNI_PATH=/usr/lib/cni \
			"$flannel/flannel" >/dev/null
}

start_flannel() { # the backend of Flannel as JSON; uses $dir and $NETWORK
	clusters+=("$dir")
	hosts up 1 0 --disable-agent --flannel-backend=none
	echo "{\"Network\": \"10.42.0.0/16\", \"EnableNFTables\": true, \"Backend\": $1}" >"$dir/network.json"
	start_flannel_node 1
	start_flannel_node 2
}

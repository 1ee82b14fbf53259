# shellcheck shell=bash disable=SC2154,SC2016
# --flannel-backend wireguard-native between two sites behind NAT, which are network namespaces of one machine. Emulation is slow, so
# the server runs outside, without a node.
#
#   a1 192.168.1.2 - r1 198.51.100.1 - bridge - 198.51.100.2 r2 - 192.168.1.2 a2      r1 forwards 51820/udp to a1; r2 forwards nothing
#   a1 2001:db8::1 ------------------- bridge ------------------- 2001:db8::2 a2      closed to UDP at first

SITES='
ip link add internet type bridge; ip addr add 198.51.100.254/24 dev internet; ip link set internet up
sysctl -qw net.ipv4.ip_forward=1
nft "add table ip uplink; add chain ip uplink out { type nat hook postrouting priority 100; }; add rule ip uplink out oif eth0 masquerade"
for n in 1 2; do
	ip netns add a$n; ip netns add r$n
	ip link add wan$n master internet up type veth peer name wan netns r$n
	ip link add six$n master internet up type veth peer name six netns a$n
	ip -n r$n link add lan up type veth peer name eth0 netns a$n
	nsenter --net=/run/netns/r$n sh -ec "ip link set wan up; ip addr add 198.51.100.$n/24 dev wan; ip addr add 192.168.1.1/24 dev lan
		ip route add default via 198.51.100.254; sysctl -qw net.ipv4.ip_forward=1
		nft \"add table ip site; add chain ip site out { type nat hook postrouting priority 100; }; add rule ip site out oif wan masquerade random
			add chain ip site in { type nat hook prerouting priority -100; }
			add chain ip site plain { type filter hook prerouting priority -300; }; add rule ip site plain ip daddr 10.42.0.0/16 counter\""
	nsenter --net=/run/netns/a$n sh -ec "ip link set lo up; ip link set eth0 up; ip link set six up
		ip addr add 192.168.1.2/24 dev eth0; ip addr add 2001:db8::$n/64 dev six nodad; ip route add default via 192.168.1.1
		nft \"add table inet site; add chain inet site in { type filter hook input priority 0; }; add rule inet site in iif six meta l4proto udp drop\""
done
nsenter --net=/run/netns/r1 nft add rule ip site in iif wan udp dport 51820 dnat to 192.168.1.2'

at_site() { on 1 "nsenter --net=/run/netns/$1 ${*:2}"; }
start_site_agent() { # 1 or 2
	local flags
	flags="--server https://10.77.0.254:6443 --token $(cat "$dir/server/server/agent-token") --node-ip 192.168.1.2,2001:db8::$1"
	[ "$1" = 2 ] || flags+=" --node-external-ip 198.51.100.1"
	at_site "a$1" "setsid -f coracle agent --config /dev/null --node-name a$1 --data-dir /root/a$1 $flags >>/root/a$1.log 2>&1 </dev/null"
}
kill_site_agent() { on 1 "kill -9 \$(cat /root/a$1/server/coracle.pid)"; }
site_key() { kube get node "a$1" -o 'jsonpath={.metadata.annotations.coracle\.io/wireguard-public-key}' | grep .; }
in_site_pod() { on 1 "nsenter --net=\$(cat /root/a$1/agent/ipam/* 2>/dev/null | grep -o '\"netns\":\"[^\"]*' | cut -d'\"' -f4) ${*:2}"; }
site_pod_ip() { kube get pod "p$1" -o "jsonpath={.status.podIPs[${2:-0}].ip}" | grep .; }
# With packets of the pods' whole MTU.
sites_are_connected() {
	in_site_pod 1 "ping -c1 -W5 -M do -s 1392 $(site_pod_ip 2)" && in_site_pod 2 "ping -c1 -W5 -M do -s 1372 $(site_pod_ip 1 1)" &&
		in_site_pod 1 "curl -sf --max-time 20 http://$(site_pod_ip 2):8080/" | grep p2
}
nothing_was_plain() { at_site r1 nft list chain ip site plain | grep 'packets 0 ' && at_site r2 nft list chain ip site plain | grep 'packets 0 '; }
site_status() { on 1 "coracle status --data-dir /root/a$1 2>&1; true"; }
site_reports() { site_status "$1" | grep "$2"; }
site_link() { at_site "a$1" ip -o link show type wireguard | grep -o 'cow-[0-9a-f]*'; }

sites_connect() {
	local n
	on 1 "set -e; $SITES"
	eventually 300 kube get serviceaccount default
	# The relay would bypass the blocked port. `tests/run wireguard` has the stories with it.
	kube annotate --overwrite namespace kube-system defaults.coracle.io/relay=false
	for n in 1 2; do start_site_agent $n; done
	for n in 1 2; do
		# A pod of a node that does not exist is deleted.
		eventually 600 kube get node "a$n"
		kube run "p$n" --image coracle.local/hello --overrides "{\"spec\": {\"nodeName\": \"a$n\"}}"
	done
	for n in 1 2; do eventually 900 site_pod_ip $n; done
	eventually 300 sites_are_connected
	in_site_pod 1 ip link show eth0 | grep 'mtu 1420'
	at_site a2 "ping -c1 -W5 $(site_pod_ip 1)"
	if site_reports 1 'cannot reach node'; then return 1; fi
	nothing_was_plain
}
key_differs() { [ "$(site_key "$1")" != "$2" ]; }
rotation_loses_nothing() {
	local n key sent
	for n in 1 2; do
		key=$(site_key $n)
		in_site_pod 1 "setsid -f sh -c 'echo \$\$ >/root/ping.pid; exec ping -i 0.3 $(site_pod_ip 2)' >/root/ping 2>&1 </dev/null"
		eventually 60 on 1 'grep -q icmp_seq /root/ping'
		on 1 "touch -d '31 days ago' /root/a$n/agent/wireguard.key"
		eventually 120 key_differs $n "$key"
		sent=$(on 1 'grep -c icmp_seq /root/ping')
		eventually 120 on 1 "[ \$(grep -c 'bytes from' /root/ping) -gt $((sent + 30)) ]"
		on 1 'kill $(cat /root/ping.pid); cat /root/ping' | sed -n 's/.*bytes from.*icmp_seq=\([0-9]*\).*/\1/p' | sort -n |
			awk '$1 != NR { print "reply " NR " is missing"; exit 1 } END { print NR " replies" }'
	done
	sites_are_connected
}
link_is_lost_without_agent() {
	local key
	key=$(site_key 2)
	kill_site_agent 2
	sites_are_connected
	at_site a2 ip link del "$(site_link 2)"
	if in_site_pod 2 "ping -c1 -W5 $(site_pod_ip 1)"; then return 1; fi
	nothing_was_plain
	start_site_agent 2
	eventually 600 sites_are_connected
	[ "$(site_key 2)" = "$key" ]
	kube annotate node a2 coracle.io/wireguard-public-key-
	eventually 120 site_key 2
	eventually 120 sites_are_connected
}
blocked_port_then_ipv6() {
	at_site a1 nft add rule inet site in iif eth0 udp dport 51820 drop
	eventually 120 site_reports 1 'udp dport 51820 accept.*UDP port 51820'
	at_site a1 nft insert rule inet site in iif six accept
	at_site a2 nft insert rule inet site in iif six accept
	# A new link spares the three minutes until the session has expired.
	at_site a2 ip link del "$(site_link 2)"
	eventually 300 sites_are_connected
	nothing_was_plain
}
keyless_node_is_named() {
	kube create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old"}, "status": {"addresses": [{"type": "InternalIP", "address": "198.51.100.3"}]}}'
	eventually 120 site_reports 1 'node old, which has published no WireGuard key'
	nothing_was_plain
}
site_is_uninstalled() {
	on 1 'coracle uninstall --yes --data-dir /root/a1'
	[ -z "$(at_site a1 "sh -c 'ip link show type wireguard; ip route show proto 192; ip -6 route show proto 192'")" ]
	on 1 '! test -e /root/a1'
}

part_wireguard() {
	vm up "$prefix-1" --mem 1024M
	vm put "$prefix-1" "$bin" /usr/local/bin/coracle
	vm host "$bin" server --config /dev/null --data-dir "$dir/server" --write-kubeconfig "$dir/hosts.yaml" --disable-agent \
		--node-ip 10.77.0.254 --flannel-backend wireguard-native --node-monitor-grace-period 10m \
		--cluster-cidr 10.42.0.0/16,fd42::/48 --service-cidr 10.43.0.0/16,fd43::/112 >"$dir/server.log" 2>&1 &
	jobs_of_mine+=($!)
	story "pods of two sites behind NAT reach each other, in both families" sites_connect
	story "old keys are rotated without the loss of a packet" rotation_loses_nothing
	story "without the link nothing is sent unencrypted, and a restart keeps the key" link_is_lost_without_agent
	story "a blocked port is explained, and another address of the peer is used" blocked_port_then_ipv6
	story "a node without a key is named" keyless_node_is_named
	story "uninstall removes the link, the routes and the key" site_is_uninstalled
	[ -n "${KEEP:-}" ] || "$bin" uninstall --yes --data-dir "$dir/server" >/dev/null
}

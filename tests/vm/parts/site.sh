# shellcheck shell=bash disable=SC2154
# Machines without an operator: the clock of 1970, a full disk, an offline boot, a saved ruleset.

site_serves() { # vm: its Service by name, its node port and its Ingress
	on "$1" 'set -e; get="curl -sf --max-time 10"; own=$(hostname -I | cut -d" " -f1)
		$get "$(busybox nslookup -type=a web.default.svc.cluster.local 10.43.0.10 | sed -n "s/^Address: \(10[0-9.]*\)$/\1/p")"
		$get "$own:30080"; $get -H "Host: web.test" "$own"'
}
status_names() { on "$1" "coracle status 2>&1 | grep -E '$2'"; } # vm pattern
installed_in_1970() {
	# systemd raises the time to its own build date, so a unit lowers it at each boot.
	on 1 'printf "[Unit]\nBefore=coracle.service\n[Service]\nType=oneshot\nExecStart=/bin/date -s @600\n[Install]\nWantedBy=multi-user.target\n" \
		>/etc/systemd/system/no-rtc.service && systemctl enable no-rtc && date -s @600'
	piped 1 sh -s - --eviction-pressure-transition-period=20s
	eventually 120 inside /readyz
	copy_kubeconfig
	{ sed 's/kind: Deployment/kind: DaemonSet/; /replicas:/d' examples/web.yaml; echo '      nodePort: 30080'; } | kube create --validate=false -f -
	kube create ingress web --rule='web.test/*=web:80'
	eventually 600 site_serves 1
	status_names 1 'the system clock is behind'
}
time_arrives() {
	vm clock "$prefix-1" "@$(date +%s)"
	eventually 120 on 1 'coracle status >/run/status; grep ^Server /run/status && ! grep "clock is behind" /run/status'
	eventually 120 inside /readyz
	copy_kubeconfig
	eventually 300 site_serves 1
}
boots_in_1970() {
	on 1 sync; vm cut "$prefix-1"; vm up "$prefix-1"
	eventually 600 site_serves 1
	[ "$(on 1 'date +%Y')" = 1970 ]
	eventually 300 inside /readyz
	status_names 1 'the system clock is behind'
	on 1 'systemctl disable no-rtc'
	time_arrives
}
boots_offline() {
	piped 2 "CORACLE_URL=https://$(address 1):6443 CORACLE_TOKEN=$(on 1 'cat /var/lib/coracle/server/agent-token') sh -"
	kube wait --timeout=600s --for='jsonpath={.status.numberReady}=2' daemonset/web
	eventually 600 site_serves 2
	on 2 'nft add table inet own && { echo "flush ruleset"; nft list ruleset; } >/etc/nftables.conf && systemctl enable nftables && sync'
	vm partition "$prefix-1" "$prefix-2"
	vm cut "$prefix-2"; vm up "$prefix-2"
	vm partition "$prefix-1" "$prefix-2"
	eventually 600 site_serves 2
	for _ in 1 2 3 4 5; do site_serves 2; done
	eventually 120 status_names 2 'this node has no API'
	on 2 'systemctl is-active nftables && nft list table inet own'
	vm heal
	eventually 300 kube get --raw "/api/v1/nodes/$prefix-2/proxy/healthz"
	vm halt "$prefix-2"
}
pod_fills_the_disk() {
	local n written=(before) fill='while [ ! -e /srv/go ]; do /busybox sleep 1; done; /busybox fallocate -l 20G /big; while :; do /busybox cat /dev/zero >>/rest; /busybox sleep 0.2; done'
	kube cordon "$prefix-2"
	kube create configmap before
	busybox_pod greedy "$fill"
	kube wait --timeout=600s --for=condition=Ready pod/greedy
	on 1 'touch /srv/go'
	head -c 700000 /dev/urandom >"$dir/value"
	for n in $(seq 20); do kube create configmap "value-$n" --from-file="$dir/value" || break; written+=("value-$n"); done
	eventually 600 kube wait --for='jsonpath={.status.reason}=Evicted' pod/greedy
	eventually 300 kube create configmap after
	kube get configmap "${written[@]}"
	eventually 900 site_serves 1
}
boots_with_a_full_disk() {
	on 1 'fallocate -l 20G /srv/big; cat /dev/zero >/srv/rest; sync'
	vm cut "$prefix-1"; vm up "$prefix-1"
	eventually 300 status_names 1 'is (nearly )?full'
	on 1 'rm /srv/big /srv/rest'
	eventually 300 kube create configmap last
	kube get configmap before after
	eventually 900 site_serves 1
}

part_site() {
	vm up "$prefix-1" "$prefix-2" --mem 768M
	serve
	story "the first start is in 1970" installed_in_1970
	story "the clock steps to the present" time_arrives
	story "after a power cut it is 1970 again" boots_in_1970
	story "an agent boots without its server, from a saved ruleset" boots_offline
	story "a pod that fills the disk is evicted" pod_fills_the_disk
	story "a boot with a disk that other files fill" boots_with_a_full_disk
}

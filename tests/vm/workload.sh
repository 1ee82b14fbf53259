# shellcheck shell=bash disable=SC2154
# A client pod and a server pod on machine 1, and the checks of them that the parts `hosts` and `kernels` share.

kube() { vm host kubectl --kubeconfig "$dir/hosts.yaml" --cache-dir "$dir/cache" --request-timeout=60s "$@"; }
copy_kubeconfig() { on 1 'cat /etc/coracle/coracle.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"; }
busybox_pod() { # name, script, more fields of the container
	kube create --validate=false -f - <<-YAML
	---
	{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {app: $1}}, spec: {
	  volumes: [{name: busybox, hostPath: {path: /bin/busybox}}, {name: kept, hostPath: {path: /srv}}],
	  containers: [{name: c, image: coracle.local/hello, imagePullPolicy: Never, command: [/busybox, sh, -c, "$2"], ${3:-}
	    volumeMounts: [{name: busybox, mountPath: /busybox, readOnly: true}, {name: kept, mountPath: /srv}]}]}}
	YAML
}
# The client needs the network for its last request, so that shows the order of a shutdown.
CLIENT="echo started; trap '/busybox wget -qO /srv/last $WWW/coracle-linux-amd64.sha256; /busybox sync; exit 7' TERM; /busybox sleep 99999 & wait"
set_up() {
	piped 1 sh - | tee "$dir/installed"
	copy_kubeconfig
	eventually 300 kube get serviceaccount default
	busybox_pod client "$CLIENT"
	busybox_pod server "echo page >/srv/index.html; trap exit TERM; /busybox httpd -p 8080 -h /srv -f & wait"
	kube create service nodeport server --tcp=80:8080 --node-port=30080
	eventually 600 network_works
}
network_works() {
	local ip; ip=$(kube get pod server -o 'jsonpath={.status.podIP}') && [ -n "$ip" ] &&
		kube exec client -- /busybox timeout 40 /busybox sh -ec "w='/busybox wget -qO-'; \$w $ip:8080
			dns=\$(/busybox nslookup -type=a server.default.svc.cluster.local | /busybox sed -n 's/^Address: \(10[0-9.]*\)$/\1/p')
			\$w \$dns; \$w $WWW/coracle-linux-amd64.sha256; /busybox nc -w 9 \$KUBERNETES_SERVICE_HOST 443 </dev/null" &&
		vm host curl -sf --max-time 20 "http://$(address 1):30080/"
}
status_is_clean() {
	on 1 'coracle status' >"$dir/status" || { cat "$dir/status"; return 1; }
	grep -q '^Server' "$dir/status"
}
docker_works() {
	on 1 "docker image inspect busybox >/dev/null 2>&1 || tar -C /usr/bin -c busybox 2>/dev/null | docker import - busybox
		docker run --rm busybox /busybox wget -qO- $WWW/coracle-linux-amd64.sha256"
}
works_beside() { # services
	local service
	eventually 600 network_works
	for service; do
		eventually 300 on 1 "systemctl is-active $service"
		case $service in
		docker) docker_works ;;
		ufw) on 1 'iptables -S FORWARD | grep -x -- "-P FORWARD DROP"' ;;
		dnsmasq) on 1 'busybox nslookup -type=a localhost 127.0.0.1' ;;
		systemd-resolved) on 1 'busybox nslookup -type=a localhost 127.0.0.53' ;;
		esac
	done
	eventually 120 network_works
	eventually 120 status_is_clean
}
reboot_beside() { vm reboot "$prefix-1"; works_beside "$@"; }
pods_ended_in_order() {
	on 1 'test -s /srv/last && rm /srv/last'
	[ "$(kube get pod client -o 'jsonpath={.status.containerStatuses[0].lastState.terminated.exitCode}')" = 7 ]
	kube logs client --previous | grep -x started
	! vm console "$prefix-1" | grep -i 'waiting for process'
}

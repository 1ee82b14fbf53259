# shellcheck shell=bash disable=SC2154
# Parts of tests/vm for machines that hold other software, lack a controller or have an old kernel. Sourced by it.

kube() { vm host kubectl --kubeconfig "$dir/hosts.yaml" --cache-dir "$dir/cache" --request-timeout=60s "$@"; }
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
	on 1 'cat /etc/coracle/coracle.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"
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
# An emulated disk is slow, and the machine has no name server.
status_is_clean() { on 1 'coracle status; true' >"$dir/status" && grep -q '^Server' "$dir/status" && ! grep '^WRONG' "$dir/status" | grep -v 'durable write'; }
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
start_later() {
	on 1 "systemctl enable --now $*"
	case " $* " in *" ufw "*) on 1 'ufw allow 6443/tcp && ufw --force enable' ;; esac
	# Docker registers its bridge only with a firewalld that ran first.
	case " $* " in *" firewalld "*) on 1 'firewall-cmd --permanent --add-port=6443/tcp && firewall-cmd --reload && systemctl restart docker' ;; esac
	works_beside "$@"
}
reboot_beside() { vm reboot "$prefix-1"; works_beside "$@"; }
install_later() {
	on 1 'coracle uninstall'
	docker_works
	on 1 '! grep coracle /sys/kernel/security/apparmor/profiles && ! ls /etc/systemd/system | grep coracle'
	set_up
	works_beside "$@"
}
pods_ended_in_order() {
	on 1 'test -s /srv/last && rm /srv/last'
	[ "$(kube get pod client -o 'jsonpath={.status.containerStatuses[0].lastState.terminated.exitCode}')" = 7 ]
	kube logs client --previous | grep -x started
	! vm console "$prefix-1" | grep -i 'waiting for process'
}
has_been_killed() { kube get pod "$1" -o 'jsonpath={.status}' | grep -E 'OOMKilled|Evicted'; }
memory_hog() {
	local pid begin slowest=0 end=$((SECONDS + 600))
	pid=$(on 1 'systemctl show -p MainPID --value coracle')
	busybox_pod hog "/busybox tail /dev/zero"
	until begin=$SECONDS; has_been_killed hog; do
		slowest=$((SECONDS - begin > slowest ? SECONDS - begin : slowest))
		[ $SECONDS -lt $end ]; sleep 1
	done
	echo "the slowest request took $slowest s" >>"$dir/figures"
	kube delete pod hog --now
	[ "$(on 1 'systemctl show -p MainPID --value coracle')" = "$pid" ]
	eventually 300 network_works
}
inside_docker() {
	on 1 'cp /usr/local/bin/coracle /srv/coracle && coracle uninstall
		docker run -d --name node --hostname node --privileged --tmpfs /run -v /var/lib/coracle -v /srv/coracle:/coracle:ro busybox /coracle server'
	eventually 600 on 1 'docker exec node /coracle ready'
	on 1 'docker exec -i node /busybox sh -c "/busybox mkdir -p /var/lib/coracle/server/manifests; /busybox cat >/var/lib/coracle/server/manifests/web.yaml"' <examples/web.yaml
	eventually 600 on 1 '[ "$(docker top node | grep -c "hello")" -ge 3 ]'
	on 1 'docker exec node /busybox sh -c "/busybox true &"; sleep 3; ! ps -eo stat,ppid | grep -E "^Z.* $(docker inspect -f "{{.State.Pid}}" node)$"'
	on 1 'docker stop -t 120 node && [ "$(docker inspect -f "{{.State.ExitCode}}" node)" = 0 ]'
}

part_hosts() {
	local -x VMRIG_DIR=$rigs-hosts VMRIG_PACKAGES="busybox-static iptables docker.io ufw firewalld libpam-systemd dnsmasq systemd-resolved"
	local set
	vm up "$prefix-1" --mem 1536M
	# A clean first boot: none of them has written a rule.
	on 1 'systemctl disable docker.service docker.socket containerd ufw firewalld dnsmasq systemd-resolved 2>/dev/null'
	vm reboot "$prefix-1"
	serve
	story "an installation on a clean machine" set_up
	for set in "docker ufw dnsmasq" "docker firewalld systemd-resolved"; do
		story "$set: started after Coracle" start_later $set
		story "$set: after a reboot" reboot_beside $set
		story "pods stopped before the network, and have their last state" pods_ended_in_order
		story "$set: started before Coracle, and untouched by uninstall" install_later $set
		on 1 'ufw disable; systemctl disable --now ufw dnsmasq' >/dev/null 2>&1
	done
	story "a server runs as the first process of a Docker container" inside_docker
	[ -n "${KEEP:-}" ] || vm down "$prefix-1"
}

without_memory_controller() {
	set_up
	grep 'cmdline.txt' "$dir/installed"
	on 1 'coracle status; true' | grep 'cgroup_enable=memory'
}
limit_is_refused() { kube get pod limited -o 'jsonpath={.status}' | grep -i 'memory.*\(cgroup\|controller\)\|\(cgroup\|controller\).*memory'; }
no_silent_limit() { busybox_pod limited "/busybox sleep 999" 'resources: {limits: {memory: 64Mi}},'; eventually 300 limit_is_refused; }
old_kernel() {
	on 1 'uname -r | grep "^5\.10\."'
	set_up
	kube exec client -- /busybox sh -c '! /busybox touch /busybox && ! echo 1 >/proc/sys/kernel/domainname && ! /busybox mkdir /sys/fs/cgroup/x'
	eventually 120 status_is_clean
}

part_kernels() {
	local -x VMRIG_DIR=$rigs-bullseye VMRIG_SUITE=bullseye VMRIG_PACKAGES=busybox-static
	# The rig takes the kernel that apt offers.
	mkdir -p "$dir/apt/lists/partial"
	echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian bullseye main' >"$dir/apt/sources.list"
	printf 'Dir::%s "%s";\n' Etc::SourceList "$dir/apt/sources.list" Etc::SourceParts /dev/null State::Lists "$dir/apt/lists" \
		State::Status /dev/null Cache "$dir/apt" >"$dir/apt/conf"
	APT_CONFIG=$dir/apt/conf apt-get update -qq
	APT_CONFIG=$dir/apt/conf vm build
	vm up "$prefix-1" --mem 512M
	serve
	story "Debian 11 with Linux 5.10 runs pods" old_kernel
	story "a pod that takes all memory is killed, and the server stays" memory_hog
	story "after a reboot pods start again" reboot_beside
	story "pods stopped before the network, and have their last state" pods_ended_in_order
	vm down "$prefix-1"
	vm up "$prefix-1" --mem 512M --append cgroup_disable=memory
	serve
	story "without the memory controller pods run, and the remedy is printed" without_memory_controller
	story "a memory limit is not silently ignored there" no_silent_limit
	[ -n "${KEEP:-}" ] || vm down "$prefix-1"
}

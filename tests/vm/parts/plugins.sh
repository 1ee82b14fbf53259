# shellcheck shell=bash disable=SC2154,SC2016
# Devices, runc, CNI plug-ins and containerd on a machine with systemd and cgroup v2.

configure() { # the lines of the configuration
	printf '%s\n' "$@" | on 1 'mkdir -p /etc/coracle/config.yaml.d && cat >/etc/coracle/config.yaml.d/test.yaml && systemctl restart coracle'
	eventually 600 on 1 'coracle ready'
}
sleeping_pod() { # name, more fields of the pod, more fields of the container
	kube create --validate=false -f - <<-YAML
	---
	{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {${2:-} terminationGracePeriodSeconds: 1,
	  containers: [{${3:-} name: c, image: "busybox:local", imagePullPolicy: Never}]}}
	YAML
}
in_pod() { kube exec "$1" -- /bin/busybox sh -ec "$2"; }
pod_is_in() { # name, beginning of its address
	local ip
	ip=$(kube get pod "$1" -o 'jsonpath={.status.podIP}') && [[ $ip == "$2"* ]] && in_pod "$1" 'busybox ip addr' | grep "inet $ip/"
}
resolves_and_connects() {
	in_pod "$1" 'busybox nslookup -type=a kubernetes.default.svc.cluster.local; busybox nc -w 9 $KUBERNETES_SERVICE_HOST 443 </dev/null'
}

plugins_set_up() {
	tests/support/busybox-image "$dir/www/busybox.tar"
	on 1 "curl -sf --create-dirs -o /var/lib/coracle/agent/images/busybox.tar $WWW/busybox.tar
		mkdir -p /etc/coracle/config.yaml.d && echo 'device: [disk=/dev/loop-contro*]' >/etc/coracle/config.yaml.d/device.yaml"
	piped 1 sh -
	on 1 'cat /etc/coracle/coracle.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"
	eventually 300 kube get serviceaccount default
}
DEVICE='resources: {limits: {coracle.io/disk: 1, memory: 64Mi, cpu: 500m}},'
has_device_and_limit() { in_pod "$1" ': <"$DEVICE_DISK"; [ "$(busybox cat /sys/fs/cgroup/memory.max)" = 67108864 ]'; }
device_is_exclusive() {
	sleeping_pod first '' "$DEVICE"
	eventually 600 has_device_and_limit first
	sleeping_pod other
	eventually 600 in_pod other 'busybox mknod /dev/stolen c 10 237'
	in_pod other '! busybox sh -c ": </dev/stolen"'
	kube delete pod first other
}
runc_runs() {
	kube create -f - <<<'{"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "runc"}, "handler": "runc"}'
	sleeping_pod app 'runtimeClassName: runc,' "$DEVICE"
	eventually 600 has_device_and_limit app
	on 1 'find /run/coracle -path "*/oci/*/state.json" | grep .'
}
plugins_take_over() {
	on 1 'mkdir -p /etc/cni/net.d && cat >/etc/cni/net.d/10-test.conflist' <<-JSON
	{"cniVersion": "1.0.0", "name": "test", "plugins": [{"type": "bridge", "bridge": "pods0", "isDefaultGateway": true,
	  "ipam": {"type": "host-local", "subnet": "10.42.9.0/24", "dataDir": "/run/leases"}}]}
	JSON
	configure 'flannel-backend: none'
	eventually 600 pod_is_in app 10.42.9.
	eventually 300 resolves_and_connects app
}
plugins_survive_reboot() {
	vm reboot "$prefix-1"
	eventually 900 pod_is_in app 10.42.9.
	has_device_and_limit app
	eventually 300 resolves_and_connects app
}
containerd_takes_over() {
	on 1 'cat >/etc/containerd/config.toml' <<-TOML
	version = 2
	[plugins."io.containerd.grpc.v1.cri"]
	sandbox_image = "docker.io/library/busybox:local"
	[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
	runtime_type = "io.containerd.runc.v2"
	options = {SystemdCgroup = true}
	TOML
	on 1 'systemctl restart containerd && ctr -n k8s.io images import /var/lib/coracle/agent/images/busybox.tar && rm /var/lib/coracle/agent/images/*'
	configure 'flannel-backend: vxlan' 'container-runtime-endpoint: /run/containerd/containerd.sock'
	eventually 900 pod_is_in app 10.42.0.
	# The bridge plug-in never removes its bridge.
	on 1 'coracle status 2>&1 | grep "on pods0 overlaps" && ip link del pods0'
	kube get pod app -o 'jsonpath={.status.containerStatuses[0].containerID}' | grep '^containerd://'
	has_device_and_limit app
	eventually 300 resolves_and_connects app
}
slices_keep_limits() {
	on 1 'set -ex; systemctl daemon-reload; cd /sys/fs/cgroup/coracle_*.slice/*-kubepods.slice
		grep -x "[0-9]*" memory.max; grep -x "[0-9]*" pids.max
		grep -x 67108864 *-pod*.slice/memory.max; grep -x "50000 100000" *-pod*.slice/cpu.max'
	eventually 120 status_is_clean
}
containerd_survives_reboot() {
	vm reboot "$prefix-1"
	eventually 900 pod_is_in app 10.42.0.
	slices_keep_limits
}
containerd_is_left_clean() {
	on 1 'rm /etc/coracle/config.yaml.d/*'
	on 1 'coracle uninstall --yes'
	if left_behind | grep -vx /etc/coracle; then return 1; fi
	on 1 '! { ctr -n k8s.io containers list -q; systemctl list-units --no-legend "coracle*"; ls /run/systemd/system.control /etc/cni/net.d | grep coracle; } | grep .'
}

part_plugins() {
	local -x VMRIG_DIR=$rigs-hosts VMRIG_PACKAGES=$HOST_PACKAGES
	vm up "$prefix-1" --mem 1536M --append "$(printf 'systemd.mask=%s ' {docker,ufw,firewalld,dnsmasq}.service docker.socket)"
	serve
	story "an installation with a device" plugins_set_up
	story "only the pod that requests a device can open it" device_is_exclusive
	story "a pod runs in runc with its device and limits" runc_runs
	story "CNI plug-ins take over a running pod" plugins_take_over
	story "runc, the device and the plug-ins work after a reboot" plugins_survive_reboot
	story "containerd with the systemd driver takes over the pod" containerd_takes_over
	story "the limits of slices outlast a reload of systemd" slices_keep_limits
	story "containerd's pods and limits return after a reboot" containerd_survives_reboot
	story "uninstall leaves no container, slice or CNI file" containerd_is_left_clean
}

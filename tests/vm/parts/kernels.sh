# shellcheck shell=bash disable=SC2154
# Machines with an old kernel, little memory or no memory controller.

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
has_memory_qos() {
	[ "$(kube exec protected -- /busybox cat /sys/fs/cgroup/memory.{low,high} | xargs)" = "$((16 << 20)) $((32 << 20))" ] &&
		[ "$(on 1 "cat /sys/fs/cgroup/coracle*/kubepods/burstable/pod*/memory.low /sys/fs/cgroup/coracle*/kubepods/burstable/memory.low \
			/sys/fs/cgroup/coracle*/kubepods/memory.low /sys/fs/cgroup/coracle*/kubepods/../memory.low" | sort -u)" = $((16 << 20)) ]
}
memory_qos() {
	on 1 'printf "memory-throttling-factor: 0.5\nmemory-reservation-policy: TieredReservation\n" >>/etc/coracle/config.yaml && systemctl restart coracle'
	eventually 300 kube get serviceaccount default
	busybox_pod protected "/busybox sleep 999" 'resources: {requests: {memory: 16Mi}, limits: {memory: 48Mi}},'
	eventually 300 has_memory_qos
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
	vm up "$prefix-1" --mem 512M
	serve
	story "Debian 11 with Linux 5.10 runs pods" old_kernel
	story "a pod that takes all memory is killed, and the server stays" memory_hog
	story "after a reboot pods start again" reboot_beside
	story "pods stopped before the network, and have their last state" pods_ended_in_order
	story "memory QoS reaches the cgroup of a container and all above it" memory_qos
	vm down "$prefix-1"
	vm up "$prefix-1" --mem 512M --append cgroup_disable=memory
	serve
	story "without the memory controller pods run, and the remedy is printed" without_memory_controller
	story "a memory limit is not silently ignored there" no_silent_limit
}

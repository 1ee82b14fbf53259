# shellcheck shell=dash
# Process 1 of the guest: installs Coracle, waits for responses from three pods behind the Service, runs the runtime's tests if they are
# there, and powers off.
export PATH=/bin:/sbin:/usr/bin:/usr/sbin:/usr/local/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs run /run
mkdir /dev/pts /dev/shm
mount -t devpts pts /dev/pts
mount --make-rshared /
ln -s /proc/self/fd /dev/fd
modprobe -a loop tun

hostname arm
ip link set lo up
modprobe dummy numdummies=1
ip address add 192.0.2.2/24 dev dummy0
ip link set dummy0 up
ip route add default via 192.0.2.1
uname -rm
grep -m1 KernelPageSize /proc/self/smaps

check() { if "$1"; then printf '\n== passed: %s\n' "$1"; else printf '\n== failed: %s\n' "$1"; return 1; fi; }

# The kernel takes a legacy table as one binary structure, whose layout depends on the architecture.
firewall_drops_forwarded_packets() { modprobe iptable_filter && iptables-legacy -P FORWARD DROP; }

installs() {
	local url=http://127.0.0.1:8000 personality=env
	# On an arm64 kernel the installer would select arm64.
	[ ! -e /www/coracle-linux-armv7.sha256 ] || personality=linux32
	httpd -p 127.0.0.1:8000 -h /www
	curl -sfL $url/install.sh | INSTALL_CORACLE_URL=$url INSTALL_CORACLE_TIMEOUT=900 $personality sh - && coracle ready
}

client_has_finished() { grep -qs FINISHED /var/log/pods/default_client_*/c/0.log; }

example_responds() {
	for _ in $(seq 150); do
		client_has_finished && break
		sleep 4
	done
	cat /var/log/pods/default_client_*/c/0.log
	coracle status --verbose
	grep -E 'VmSize|VmRSS|RssAnon' "/proc/$(cat /var/lib/coracle/server/coracle.pid)/status"
	client_has_finished && curl -sf --max-time 20 http://192.0.2.2:30080/ && return
	tail -n 40 /var/lib/coracle/server/coracle.log
	return 1
}

# The proxy's filter lists system calls, whose set depends on the architecture.
ingress_responds() {
	curl -sSfk --retry 30 --retry-delay 4 --retry-all-errors --max-time 20 --resolve shop.example.com:443:192.0.2.2 https://shop.example.com/
}

uninstalls() { coracle uninstall --yes; }

runtime_tests_pass() { CORACLE_SHIM=/coracle-shim xargs /runtime-tests </stories; }

check firewall_drops_forwarded_packets
check installs && check example_responds && check ingress_responds && check uninstalls
[ ! -e /runtime-tests ] || check runtime_tests_pass
dmesg | tail -n 5
echo '== finished'
poweroff -f

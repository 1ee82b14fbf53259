# shellcheck shell=dash
# Process 1 of the guest: starts the server, waits for responses from three pods behind the Service, and powers off.
export PATH=/bin:/sbin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs run /run
mkdir /dev/pts
mount -t devpts pts /dev/pts

hostname arm
ip link set lo up
modprobe dummy numdummies=1
ip address add 192.0.2.2/24 dev dummy0
ip link set dummy0 up
ip route add default via 192.0.2.1

uname -rm
grep -m1 KernelPageSize /proc/self/smaps
/coracle check-config
/coracle server 2>&1 &
server=$!

client_has_finished() { grep -qs FINISHED /var/log/pods/default_client_*/c/0.log; }
for _ in $(seq 150); do
	client_has_finished && break
	sleep 4
done
cat /var/log/pods/default_client_*/c/0.log
/coracle status
grep -E 'VmRSS|RssAnon' /proc/$server/status
dmesg | tail -n 5
if client_has_finished && timeout 20 wget -qO- http://192.0.2.2:30080/; then printf '\n== passed\n'; else printf '\n== failed\n'; fi
poweroff -f

# shellcheck shell=bash disable=SC2154
# Two servers and a witness with Debian's DRBD. A pod on a replicated volume sends each record that it has synced to the test host.

# shellcheck disable=SC2016 # The pod's shell expands them.
RECORD_WRITER='read id </proc/sys/kernel/random/uuid; n=0; while n=$((n + 1)); echo $NODE $id $n >>/data/records &&
	/busybox dd if=/dev/null of=/data/records conv=notrunc,fsync status=none && echo $NODE $id $n; do /busybox sleep 1; done | /busybox nc 10.77.0.254 9000'

# The machines reach no mirror, so their apt gets a repository with this one package.
serve_drbd_utils() (
	mkdir "$dir/www/debs" && cd "$dir/www/debs" || exit
	APT_CONFIG=$("$checkout/tests/support/apt-config" "$dir/apt" bookworm) apt-get download -q drbd-utils
	mv drbd-utils_*.deb utils.deb
	{ dpkg-deb -f utils.deb; printf 'Filename: ./utils.deb\nSize: %s\nSHA256: %s\n' "$(wc -c <utils.deb)" "$(sha256sum utils.deb | cut -c-64)"; } >Packages
	for n in 1 2; do on $n "echo 'deb [trusted=yes] $WWW/debs ./' >/etc/apt/sources.list"; done
)
drbd_utils_are_missed() {
	vm put "$prefix-1" "$bin" /srv/coracle
	on 1 '/srv/coracle check-config; rm /srv/coracle' | grep -F 'check-config --install-replication'
}
drbd_utils_are_installed() {
	serve_drbd_utils
	vm put "$prefix-2" "$bin" /srv/coracle
	on 2 '/srv/coracle check-config --install-replication && rm /srv/coracle'
	piped 1 INSTALL_CORACLE_REPLICATION=true sh -
	on 1 'dpkg -s drbd-utils >/dev/null && coracle check-config | grep "^ok *replicated volumes"'
}
join_second_and_witness() {
	local join; join="CORACLE_URL=https://$(address 1):6443 CORACLE_TOKEN=$(on 1 'cat /var/lib/coracle/server/token')"
	piped 2 "$join sh -s - server" &
	piped 3 "$join sh -s - server --witness"
	wait $!
	eventually 300 voters 3
	copy_kubeconfig
}
drbd_stays_unloaded() {
	local n
	for n in 1 2; do on $n 'systemctl restart systemd-modules-load && ! systemctl is-enabled drbd && test ! -e /proc/drbd'; done
}
start_record_writer() {
	kube create --validate=false -f - <<-YAML
	---
	{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: records}, spec: {selector: {matchLabels: {app: records}},
	  volumeClaimTemplates: [{metadata: {name: data}, spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}],
	  template: {metadata: {labels: {app: records}}, spec: {terminationGracePeriodSeconds: 2,
	    volumes: [{name: busybox, hostPath: {path: /bin/busybox}}],
	    containers: [{name: c, image: coracle.local/hello, imagePullPolicy: Never, command: [/busybox, sh, -c, "$RECORD_WRITER"],
	      env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}],
	      volumeMounts: [{name: busybox, mountPath: /busybox}, {name: data, mountPath: /data}]}]}}}}
	YAML
	eventually 600 test -s "$dir/records"
	has_every_record
}

primary() { tail -n1 "$dir/records" | sed 's/ .*//; s/.*-//'; }
primary_is() { [ "$(primary)" = "$1" ]; }
has_more_records() { [ "$(wc -l <"$dir/records")" -gt "$1" ]; }
is_replicated() {
	on "$(primary)" 'grep "Connected ro:Primary/Secondary ds:UpToDate/UpToDate" /proc/drbd' &&
		kube get pv -o 'jsonpath={..annotations}' | grep 'health[\":]*replicated'
}
has_every_record() { # once the volume has two copies and serves
	eventually 600 is_replicated
	eventually 300 has_more_records "$(wc -l <"$dir/records")"
	cp "$dir/records" "$dir/synced"
	on "$(primary)" 'cat /run/coracle-replicated/*/data/records' >"$dir/stored"
	! grep -vxFf "$dir/stored" "$dir/synced" | sed 's/^/lost: /' | grep .
}
drbd_transitions() { for n in 1 2; do on "$n" "dmesg | grep -E 'drbd.*(conn|susp|role)\('"; done; }
restart_keeps_connection() {
	local n
	drbd_transitions >"$dir/transitions"
	for n in 1 2; do
		on $n 'systemctl restart coracle'
		eventually 300 on $n 'coracle ready'
		has_every_record
	done
	drbd_transitions | diff "$dir/transitions" -
	[ "$(cut -d' ' -f2 "$dir/records" | sort -u | wc -l)" = 1 ]
}

restarts_of() { vm console "$prefix-$1" | sed -n 's/.*\[ *\([0-9]*\)\.[0-9]*\] reboot: Restarting system.*/\1/p'; }
has_more_restarts() { [ "$(restarts_of "$1" | wc -l)" -gt "$2" ]; }
shuts_down_within() { # seconds, machine
	local count begin took
	count=$(restarts_of "$2" | wc -l)
	begin=$(on "$2" 'cut -d. -f1 /proc/uptime; systemctl --no-block reboot')
	eventually 600 has_more_restarts "$2" "$count"
	vm heal
	took=$(($(restarts_of "$2" | tail -n1) - begin))
	echo "the shutdown took $took s"
	[ "$took" -lt "$1" ]
}
reboot_hands_over() {
	local n; n=$(primary)
	shuts_down_within 90 "$n"
	eventually 300 primary_is $((3 - n))
	has_every_record
	[ "$(kube get events -o 'jsonpath={.items[*].reason}' | grep -o '[A-Za-z]*edOver')" = HandedOver ]
}
reboot_while_frozen() {
	local n; n=$(primary)
	vm partition "$prefix-$n"
	eventually 60 on "$n" 'grep " s[^ ]*$" /proc/drbd'
	# systemd would give up on a service after 90 s.
	shuts_down_within 90 "$n"
	eventually 300 primary_is $((3 - n))
	has_every_record
	# Both servers have rebooted by now. This count shows that Coracle has loaded the module, and not the boot.
	on 1 'grep -x 1 /sys/module/drbd/parameters/minor_count'
}
power_cut_fails_over() {
	local n; n=$(primary)
	vm cut "$prefix-$n"
	eventually 300 primary_is $((3 - n))
	vm up "$prefix-$n"
	has_every_record
}
uninstall_leaves_no_device() {
	local n
	for n in $(primary) $((3 - $(primary))); do
		on "$n" 'coracle uninstall --yes'
		on "$n" '! { grep cs: /proc/drbd; losetup -a; ls -d /dev/drbd[0-9]* /run/coracle-replica*; grep coracle /sys/module/drbd/parameters/usermode_helper; } 2>/dev/null | grep .'
	done
}

part_replicated() {
	vm up "$prefix-1" "$prefix-2" "$prefix-3" --mem 768M
	serve
	vm host sh -c 'echo $$ >"$0/receiver.pid"; exec python3 -c "$1" "$0/records"' "$dir" "$RECEIVER" &
	story "check-config names the missing package" drbd_utils_are_missed
	jobs_of_mine+=("$(cat "$dir/receiver.pid")")
	story "check-config installs it, and so does the installer" drbd_utils_are_installed
	story "a second server and a witness join" join_second_and_witness
	story "without copies, neither Coracle nor the services of a boot load the module" drbd_stays_unloaded
	story "a pod writes to a replicated volume" start_record_writer
	story "a restart of Coracle loses no connection" restart_keeps_connection
	story "a reboot of the primary hands the volume over" reboot_hands_over
	story "a frozen volume does not hold up a reboot for long" reboot_while_frozen
	story "a power cut fails over with every record" power_cut_fails_over
	story "uninstall leaves no device" uninstall_leaves_no_device
}

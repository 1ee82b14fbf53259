# shellcheck shell=bash disable=SC2154
# One machine: installation, quick start, upgrade, reboot, power cut, uninstall.

quickstart() {
	on 1 "mkdir co && cd co && curl -sf $WWW/co.tar | tar x && ./install.sh --quickstart"
	on 1 'systemctl is-active coracle && systemctl is-enabled coracle'
}
again() {
	local before after
	before=$(on 1 'systemctl show -p MainPID --value coracle; stat -c %i /usr/local/bin/coracle /etc/systemd/system/coracle.service')
	on 1 'cd co && ./install.sh' | tee "$dir/again"
	grep -q 'nothing has changed' "$dir/again"
	after=$(on 1 'systemctl show -p MainPID --value coracle; stat -c %i /usr/local/bin/coracle /etc/systemd/system/coracle.service')
	[ "$before" = "$after" ]
}
page() { on 1 "curl -sf --max-time 10 http://127.0.0.1:$port/"; }
node_port() { # without kubectl: from the API
	on 1 'set -e; k=/etc/coracle/coracle.yaml; for f in certificate-authority client-certificate client-key; do sed -n "s/^ *$f-data: *//p" $k | tr -d \" | base64 -d >/run/$f; done
		curl -sf --cacert /run/certificate-authority --cert /run/client-certificate --key /run/client-key https://127.0.0.1:6443/api/v1/namespaces/default/services/web' |
		tr -d ' \n' | sed -n 's/.*"nodePort":\([0-9]*\).*/\1/p'
}
restart_keeps_pods() {
	local before after
	before=$(on 1 'pgrep -x coracle-shim | sort | tr "\n" " "')
	on 1 'systemctl restart coracle'
	eventually 300 page
	after=$(on 1 'pgrep -x coracle-shim | sort | tr "\n" " "')
	echo "shims: $before, then $after"
	[ -n "$before" ] && [ "$before" = "$after" ]
}
upgrade() {
	local before
	before=$(on 1 'systemctl show -p MainPID --value coracle')
	{ cat "$bin"; echo upgrade; } >"$dir/www/coracle-linux-amd64"
	(cd "$dir/www" && sha256sum coracle-linux-amd64 >coracle-linux-amd64.sha256)
	piped 1 sh -
	[ "$(on 1 'systemctl show -p MainPID --value coracle')" != "$before" ]
	on 1 'cmp /usr/local/bin/coracle /proc/$(systemctl show -p MainPID --value coracle)/exe'
	cp "$bin" "$dir/www/coracle-linux-amd64"; (cd "$dir/www" && sha256sum coracle-linux-amd64 >coracle-linux-amd64.sha256)
	eventually 300 page
}
reboot_starts_pods() { port=$(node_port); vm reboot "$prefix-1"; eventually 600 page; on 1 'systemctl is-active coracle'; }
power_cut_starts_pods() { port=$(node_port); on 1 sync; vm cut "$prefix-1"; vm up "$prefix-1"; eventually 600 page; }
left_behind() { # everything of an instance that can be seen on a machine, and nothing else
	on 1 'pgrep -a coracle | grep -v "sh -c"; grep coracle /proc/mounts; ip -br link | grep -vE "^(lo|eth0)"; nft list tables; find /sys/fs/cgroup -iname "*coracle*" -o -iname "*kubepods*"
		ls -d /var/lib/coracle /etc/coracle /run/coracle /usr/local/bin/coracle /etc/systemd/system/*coracle* /etc/systemd/system/*/*coracle* 2>/dev/null; ip route show table all | grep -E "10\.4[23]\."; ls /run/netns 2>/dev/null; true'
}
uninstall() {
	on 1 'coracle uninstall --yes'
	local left; left=$(left_behind)
	[ -z "$left" ] || { echo "left behind:"; echo "$left"; return 1; }
}
sysctls() { on 1 'sysctl -a 2>/dev/null | grep -E "^net\.ipv[46]\.(ip_forward|conf\.(all|default|eth0|lo)\.)|^net\.ipv4\.ip_(forward|nonlocal)|^net\.netfilter\.nf_conntrack_(max|tcp)|^(vm|kernel)\.(overcommit|panic)|^fs\.inotify|bridge" | sort'; }
unchanged_sysctls() { # modules that were loaded bring new ones, which does not count
	sysctls >"$dir/sysctl.after"
	! comm -23 <(sort "$dir/sysctl.before") <(sort "$dir/sysctl.after") | grep .
}

part_one() {
	vm up "$prefix-1" --mem 1024M
	serve
	sysctls >"$dir/sysctl.before"
	story "quick start in a checkout, under systemd" quickstart
	story "a second run changes nothing" again
	port=$(node_port)
	story "a restart of the service leaves pods running" restart_keeps_pods
	story "an upgrade by download restarts the service" upgrade
	story "after a reboot pods start again by themselves" reboot_starts_pods
	story "after a power cut pods start again by themselves" power_cut_starts_pods
	story "uninstall leaves nothing behind" uninstall
	story "uninstall puts changed sysctls back" unchanged_sysctls
}

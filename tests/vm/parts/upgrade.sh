# shellcheck shell=bash disable=SC2154
# `coracle upgrade` on one machine under systemd: builds that crash or hang, a power cut on trial, a package's binary.

write_stamped() { # version, file
	python3 - "$bin" "$1" "$2" "$dir/upgrade.pub" <<-'PYTHON'
	import json, sys
	source, version, target, key = sys.argv[1:]
	program, marker = bytearray(open(source, "rb").read()), b"\0coracle-stamp-1\0"
	start, stamp = program.index(marker) + len(marker), json.dumps({"version": version, "publicKey": open(key).read()})
	program[start : start + len(stamp)] = stamp.encode()
	open(target, "wb").write(program)
	PYTHON
}
publish_build() { # version, and for a broken build the command that it runs
	local release=$dir/www/$1 file=$dir/www/$1/coracle-linux-amd64
	mkdir "$release"
	if [ $# = 1 ]; then write_stamped "$1" "$file"
	else printf '#!/bin/sh\n[ "$1" != version ] || exec echo %s\n%s\n' "'{\"version\": \"$1\"}'" "$2" >"$file"; fi
	"$bin" version -o json | jq --arg version "$1" --arg sha256 "$(sha256sum <"$file" | cut -c-64)" --argjson size "$(stat -c %s "$file")" \
		'{version: $version, clusterVersions, binaries: {amd64: {sha256: $sha256, size: $size}}}' >"$release/release.json"
	openssl dgst -sha256 -sign "$dir/upgrade.key" -out "$release/release.json.sig" "$release/release.json"
}
publish_builds() {
	openssl ecparam -name prime256v1 -genkey -noout -out "$dir/upgrade.key"
	openssl pkey -in "$dir/upgrade.key" -pubout -out "$dir/upgrade.pub"
	write_stamped 0.1.0 "$dir/www/coracle-linux-amd64"
	(cd "$dir/www" && sha256sum coracle-linux-amd64 >coracle-linux-amd64.sha256)
	publish_build 0.2.0
	publish_build 0.3.0 'exit 1'
	publish_build 0.4.0 'exec sleep 600'
}

upgrade_fails() { # part of the error, arguments
	if on 1 "coracle upgrade ${*:2}" >"$dir/upgrade" 2>&1; then return 1; fi
	cat "$dir/upgrade"
	grep -qF "$1" "$dir/upgrade"
}
upgrade_status() { on 1 'coracle upgrade --status -o json' | jq -e "$1"; }
can_upgrade() { upgrade_status '.machines[0].state == "ready"'; }
# The service itself, not a process that the guard has started beside it, runs the installed file.
service_runs() { # version
	on 1 'pid=$(systemctl show -p MainPID --value coracle) && [ "$pid" = "$(cat /var/lib/coracle/server/coracle.pid)" ] &&
		[ /proc/$pid/exe -ef /usr/bin/coracle ] && [ -z "$(find /usr/bin -maxdepth 1 -name ".coracle-*")" ] && coracle version' | grep -x "coracle $1"
}
pod_responds() { kube get --raw /api/v1/namespaces/default/pods/web:8080/proxy/; }

installs_with_a_pod() {
	piped 1 INSTALL_CORACLE_BIN_DIR=/usr/bin sh -
	on 1 'cat /etc/coracle/coracle.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"
	eventually 300 kube run web --image=coracle.local/hello
	eventually 300 pod_responds
}
is_taken_back() { # part of the error, arguments
	local shims
	shims=$(on 1 'pgrep -x coracle-shim')
	eventually 300 can_upgrade
	upgrade_fails "$@"
	service_runs 0.1.0
	[ "$(on 1 'pgrep -x coracle-shim')" = "$shims" ]
	eventually 300 pod_responds
}
power_cut_on_trial() {
	local end
	eventually 300 can_upgrade
	on 1 "setsid -f coracle upgrade $WWW/0.2.0 </dev/null >/run/upgrade.log 2>&1
		until grep -qs '\"trial\": {' /var/lib/coracle/server/upgrade/state.json; do sleep 1; done"
	# The old binary has stopped. Without a pause, because the trial ends 5 s after the new one is healthy.
	end=$((SECONDS + 300))
	until kube create configmap written-on-trial; do [ $SECONDS -lt $end ]; sleep 0.2; done
	vm cut "$prefix-1"
	vm up "$prefix-1"
	eventually 300 upgrade_status '.plan.phase == "rolledBack" and (.plan.failures[0].reason | contains("the machine restarted"))'
	service_runs 0.1.0
	kube get configmap written-on-trial
	eventually 300 pod_responds
}
upgrade_is_repeated() {
	eventually 300 can_upgrade
	on 1 "coracle upgrade $WWW/0.2.0"
	service_runs 0.2.0
	eventually 300 pod_responds
}
package_is_named() {
	on 1 'mkdir /usr/lib/coracle && echo deb >/usr/lib/coracle/packaged'
	upgrade_fails '/usr/bin/coracle belongs to a package: install the new package with apt install' "$WWW/0.3.0"
}

part_upgrade() {
	install_packages jq openssl
	vm up "$prefix-1" --mem 1024M
	serve
	publish_builds
	story "a released binary runs a pod under systemd" installs_with_a_pod
	story "a build that does not start is taken back" is_taken_back 'version 0.3.0 exited' "$WWW/0.3.0"
	story "a build that hangs is taken back" is_taken_back 'within 10 s and was killed' "$WWW/0.4.0" --timeout 10s
	story "after a power cut on trial the old binary has the new one's write" power_cut_on_trial
	story "the upgrade can be repeated" upgrade_is_repeated
	story "a package's binary is refused" package_is_named
}

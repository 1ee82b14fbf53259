# shellcheck shell=bash disable=SC2154
# A release as .ci/release makes it, installed by its script.

make_releases() { # versions
	local version
	prepare_releases
	for version; do
		[ -d "$dir/releases/v$version" ] || make_release "$dir/source" "$version" "$dir/releases/v$version" "$WWW" --arch amd64 &>"$dir/log" ||
			fail "failed to make release $version: $(tail "$dir/log")"
	done
}
serve_releases() { serve; ln -s "$dir"/releases/* "$dir/www/"; }
published_page() { on 1 'curl -sf --max-time 10 http://127.0.0.1/'; }
runs_version() { on 1 "/proc/\$(systemctl show -p MainPID --value coracle)/exe version" | grep -x "coracle $1"; }

piped_release() {
	on 1 "curl -sfL $WWW/v0.2.0/install.sh | sh -s - --quickstart"
	runs_version 0.2.0
	eventually 300 published_page
	# The proxy is outside the service's cgroup.
	on 1 'systemctl stop coracle'
	published_page
	on 1 'systemctl start coracle'
	on 1 "curl -sfL $WWW/v0.2.0/install.sh | INSTALL_CORACLE_VERSION=0.2.1 sh -"
	runs_version 0.2.1
	# shellcheck disable=SC2034 # `page` reads it.
	port=$(node_port)
	eventually 300 page
	published_page
	uninstall
}
bundled_release() {
	on 1 "curl -sf $WWW/v0.2.0/coracle-airgap-amd64.tar.gz | tar xz"
	stop_serving
	on 1 'coracle-airgap-amd64/install.sh --quickstart && coracle kubectl get deployment web'
	uninstall
}

part_release() {
	make_releases 0.2.0 0.2.1
	vm up "$prefix-1" --mem 1024M
	serve_releases
	story "curl | sh installs a signed release that publishes the example, and another version on request" piped_release
	story "the air-gap bundle runs the example and brings kubectl" bundled_release
}

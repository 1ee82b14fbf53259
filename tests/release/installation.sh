# shellcheck shell=bash disable=SC2154
# Installations from a release, as its users run them.

# Starts from a machine that has nothing of Coracle, and lacks some programs.
new_machine() { # programs
	local program
	[ ! -d "$dir/machine/data" ] || "$bin" uninstall --yes --data-dir "$dir/machine/data"
	rm -rf "$dir/machine"
	mkdir -p "$dir/machine/path"
	ln -s /usr/bin/* "$dir/machine/path"
	for program; do rm -f "$dir/machine/path/$program"; done
	# The test's web server is the only registry, and has no image.
	printf 'private-registry: %s\ndisable-default-registry-endpoint: true\n' "$dir/machine/registries.yaml" >"$dir/machine/config.yaml"
	echo "mirrors: {'*': {endpoint: ['$WWW']}}" >"$dir/machine/registries.yaml"
}
# The shell of a user, who has none of the variables of the installation.
typed() { inside env -i -C "$dir/machine" "PATH=$dir/machine/path" "HOME=$dir/machine" "CORACLE_CONFIG_FILE=$dir/machine/config.yaml" sh -c "$1"; }
installing() { # command
	typed "export INSTALL_CORACLE_SKIP_SYSTEMD=true INSTALL_CORACLE_BIN_DIR=$dir/machine/bin CORACLE_DATA_DIR=$dir/machine/data \
		CORACLE_KUBECONFIG_OUTPUT=$dir/machine/kubeconfig; $1"
}
run_next_steps() { # output of the quick start
	local line
	sed -n '/Next steps:$/,/^$/s/^  //p' "$1" >"$dir/steps"
	while read -r line; do
		case $line in
		# Findings about this machine, such as a slow disk, are not faults of the command.
		*' status') { typed "$line" </dev/null || true; } | grep '^Server' ;;
		# It serves until it is interrupted.
		*' dashboard') { typed "timeout 5 env $line" </dev/null || true; } | grep -c '#code=' ;;
		*' uninstall') typed "$line --yes" </dev/null ;;
		*) typed "$line" </dev/null ;;
		esac
	done <"$dir/steps"
	[ ! -e "$dir/machine/data" ]
}

the_piped_quick_start_prints_commands_that_work() {
	new_machine kubectl xz
	# The proxy is closed, and applies to everything but the release's server.
	installing "curl -sfL $WWW/v0.2.0/install.sh | ALL_PROXY=http://127.0.0.1:9 NO_PROXY=localhost INSTALL_CORACLE_TIMEOUT=60 \
		INSTALL_CORACLE_URL=http://localhost:8000/v0.2.0 sh -s - --quickstart" | tee "$dir/printed"
	typed "export ALL_PROXY=http://127.0.0.1:9; $(sed -n 's/^\$ //p' "$dir/printed")"
	grep 'kubectl is not available yet' "$dir/printed"
	[ "$("$dir/machine/bin/coracle" version -o json | jq -r .version)" = 0.2.0 ]
	run_next_steps "$dir/printed"
}

tampered_downloads_install_nothing() {
	local script=$release/install.sh forged=$dir/www/v0.2.1/coracle-linux-amd64
	new_machine xz
	mkdir "$dir/www/v0.2.1" "$dir/www/mirror"
	printf '#!/bin/sh\ntouch %s\n' "$dir/machine/ran" >"$forged"
	sha256sum "$forged" >"$forged.sha256"
	cp "$release/coracle-linux-amd64.sig" "$forged.sig"
	refused 'is not signed' installing "INSTALL_CORACLE_VERSION=0.2.1 sh <$script"
	refused 'is not signed' installing "INSTALL_CORACLE_URL=$WWW/v0.2.1 INSTALL_CORACLE_PUBLIC_KEY=$release/release.pub sh <$script"
	# For its own version the script does not depend on the server's checksum.
	refused "expected $(released_sum amd64)" installing "INSTALL_CORACLE_URL=$WWW/v0.2.1 sh <$script"
	ln -s ../v0.2.1 "$dir/www/mirror/0.2.0"
	refused "expected $(released_sum amd64)" installing "INSTALL_CORACLE_URL='$WWW/mirror/{version}' sh <$script"
	ln -s v0.2.0 "$dir/www/v0.2.2"
	refused 'the binary has version 0.2.0' installing "INSTALL_CORACLE_VERSION=0.2.2 sh <$script"
	rm "$dir/machine/path/openssl"
	refused 'openssl is required' installing "INSTALL_CORACLE_VERSION=0.2.1 sh <$script"
	[ ! -e "$dir/machine/ran" ]
	[ -z "$(ls -A "$dir/machine/bin")" ]
}

# A signed stand-in for the binary of another version, in a directory that looks like its bundle.
publish_other_version() { # version
	local program=$dir/www/v$1/coracle-linux-amd64
	mkdir "$dir/www/v$1"
	tee "$program" >"$dir/www/v$1/kubectl-linux-amd64" <<-SCRIPT
	#!/bin/sh
	[ "\$1" != version ] || echo '{"version": "$1"}'
	[ "\$*" = install ] || exit 0
	[ -z "\$INSTALL_CORACLE_KUBECTL" ] || install -D "\$INSTALL_CORACLE_KUBECTL" "\$CORACLE_DATA_DIR/bin/kubectl"
	[ "\$0" = "\$INSTALL_CORACLE_BIN_DIR/coracle" ] || mv "\$0" "\$INSTALL_CORACLE_BIN_DIR/coracle"
	SCRIPT
	sha256sum "$program" >"$program.sha256"
	openssl dgst -sha256 -sign "$dir/release.key" -out "$program.sig" "$program"
}

another_version_is_installed_only_on_request() {
	local script="INSTALL_CORACLE_SKIP_START=true sh <$release/install.sh"
	new_machine
	publish_other_version 0.2.0-rc.1
	publish_other_version 0.10.0
	refused 'set INSTALL_CORACLE_VERSION' installing "INSTALL_CORACLE_URL=$WWW/v0.2.0-rc.1 $script"
	installing "INSTALL_CORACLE_VERSION=0.2.0-rc.1 INSTALL_CORACLE_URL=$dir/www/v0.2.0-rc.1 $script" | grep 'skipping .*kubectl'
	[ ! -e "$dir/machine/data/bin/kubectl" ]
	installing "$script"
	installing "INSTALL_CORACLE_VERSION=0.10.0 $script"
	refused 'has version 0.10.0, which is newer than 0.2.0' installing "$script"
	installing "INSTALL_CORACLE_SKIP_DOWNLOAD=true $script"
	cmp "$dir/machine/bin/coracle" "$dir/www/v0.10.0/coracle-linux-amd64"
	installing "INSTALL_CORACLE_VERSION=0.2.0 $script"
	[ "$(sum <"$dir/machine/bin/coracle")" = "$(released_sum amd64)" ]
}

a_machine_with_only_busybox_installs() {
	new_machine
	rm "$dir/machine/path"/*
	/bin/busybox --install -s "$dir/machine/path"
	installing "wget -qO- $WWW/v0.2.0/install.sh | sh -"
	[ "$(sum <"$dir/machine/bin/coracle")" = "$(released_sum amd64)" ]
}

the_bundled_image_runs_helm_charts() { # bundle
	local digest kubectl=(inside kubectl --kubeconfig "$dir/machine/kubeconfig" --cache-dir "$dir/machine/cache")
	digest=$(jq -r '.manifests[0].digest' "$dir/helm-image/index.json")
	"$dir/machine/bin/coracle" images import "$1/helm-image.tar" --data-dir "$dir/machine/data"
	"${kubectl[@]}" apply -f - <<-'YAML'
	apiVersion: helm.cattle.io/v1
	kind: HelmChart
	metadata: {name: shop}
	spec: {chart: /shop, backOffLimit: 0}
	YAML
	"${kubectl[@]}" wait helmchart/shop --for=condition=Failed --timeout=60s
	"${kubectl[@]}" get helmchart shop -o yaml | grep 'Error: «stand-in for amd64»'
	"${kubectl[@]}" -n coracle-helm get jobs -o yaml | grep "image: .*@$digest"
}

the_bundle_installs_without_network_and_openssl() {
	local bundle=$dir/machine/coracle-airgap-amd64
	new_machine kubectl openssl
	tar -C "$dir/machine" -xf "$release/coracle-airgap-arm64.tar.gz"
	tar -C "$dir/machine" -xf "$release/coracle-airgap-amd64.tar.gz"
	mv "$release" "$release.offline"
	trap 'mv "$release.offline" "$release"' EXIT
	refused 'use coracle-airgap-amd64.tar.gz' installing coracle-airgap-arm64/install.sh
	echo >>"$bundle/kubectl-linux-amd64"
	refused 'is not the kubectl of release 0.2.0' installing "$bundle/install.sh"
	[ ! -e "$dir/machine/bin/coracle" ]
	truncate -s -1 "$bundle/kubectl-linux-amd64"
	installing "cd $bundle && sh install.sh --quickstart" | tee "$dir/printed"
	cmp "$dir/machine/data/bin/kubectl" "$dir/programs/kubectl-linux-amd64"
	grep 'kubectl scale' "$dir/printed"
	the_bundled_image_runs_helm_charts "$bundle"
	"$dir/machine/bin/coracle" images import "$bundle/restic-image.tar" --data-dir "$dir/machine/data" | grep restic/restic
	run_next_steps "$dir/printed"
}

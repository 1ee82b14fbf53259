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
		*) typed "$line" </dev/null ;;
		esac
	done <"$dir/steps"
	[ ! -e "$dir/machine/data" ]
}

the_piped_quick_start_prints_commands_that_work() {
	new_machine kubectl xz
	installing "curl -sfL $WWW/v0.2.0/install.sh | sh -s - --quickstart" | tee "$dir/printed"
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
	refused 'is not signed' installing "INSTALL_CORACLE_URL=$WWW/v0.2.1 sh <$script"
	# For its own version the script does not depend on the server's checksum.
	ln -s ../v0.2.1 "$dir/www/mirror/0.2.0"
	refused "expected $(released_sum amd64)" installing "INSTALL_CORACLE_URL='$WWW/mirror/{version}' sh <$script"
	ln -s v0.2.0 "$dir/www/v0.2.2"
	refused 'the binary has version 0.2.0' installing "INSTALL_CORACLE_VERSION=0.2.2 sh <$script"
	rm "$dir/machine/path/openssl"
	refused 'openssl is required' installing "INSTALL_CORACLE_VERSION=0.2.1 sh <$script"
	[ ! -e "$dir/machine/ran" ]
	[ -z "$(ls -A "$dir/machine/bin")" ]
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
	run_next_steps "$dir/printed"
}

# shellcheck shell=bash disable=SC2154
# The parts of tests/run that run the project's own tests. $log and $tools are set there.

# The stories that need programs of other projects.
with_clients=(alerts::alertmanager_ clients:: monitoring:: kms:: csi:: offsite:: recovery::manual::a_backup_)
with_restic=(volumes::backups:: volumes::disasters::)

in_package() { # package folder, main file below it, arguments of the test program
	local folder=$1 program
	program=$(test_program "$1/$2")
	shift 2
	(cd "$folder" && "$program" "$@")
}
runtime() { in_package agent tests/runtime/main.rs "$@"; }
network() { in_package agent/network src/lib.rs --ignored --nocapture --test-threads=1 "$@"; }
stories() { # arguments of the test program
	local program
	install_kubectl
	use_binary
	program=$(test_program tests/stories/main.rs)
	"$program" "$@"
}

in_folder() { cd "$1" && "$2"; }
# Not through cargo, which would wait for the linters that compile meanwhile.
part_unit() {
	local programs folder program
	programs=$(unit_programs)
	while IFS=$'\t' read -r folder program; do
		echo "== ${program##*/}"
		step in_folder "$folder" "$program" </dev/null
	done <<<"$programs"
}
part_raft() { in_package raft tests/stories/main.rs; }
part_runtime() {
	local name
	step runtime --skip escape::
	# The filter that imitates the old kernel would be visible in the one story that expects no filter.
	for name in root:: isolation:: streams:: escape::masked; do step runtime --linux-5.10 "$name" --skip _and_filters_; done
}
tools_for_stories() { install_packages buildah runc containernetworking-plugins jq sqlite3 openvpn; }
part_stories() {
	step stories --test-threads=4 --skip=cluster::disk --skip=security:: "${with_clients[@]/#/--skip=}" "${with_restic[@]/#/--skip=}"
	# Alone: a disk cannot be removed while it is in the mount namespace of another story's server.
	step stories --test-threads=1 cluster::disk
}
pairs() { install_kubectl; install_pyyaml; use_binary; tests/fuzz/pairs/run "$@"; }
tools_for_security() { install_pyyaml; }
part_security() {
	local fuzz
	fuzz=$(test_program tests/fuzz/main.rs)
	step "$fuzz" --test-threads=2
	step pairs --quick --untimed
	step runtime escape::
	step stories --test-threads=2 security::
}
part_dev-rounds() { stories --ignored --nocapture dev::rounds::; }
part_growth() { step pairs --quick; pairs --count 500 --seed "$(commit_day)"; }
part_fuzz-long() { tests/fuzz/long 20; }

install_minio() { install_from_conda minio minio-server=2025.01.20.14.49.07; }
# Debian has no helm, MinIO or SeaweedFS, and builds Prometheus without discovery in Kubernetes, so they come from conda-forge.
tools_for_clients() {
	local go=tests/stories/clients/go
	install_from_conda conda kubernetes-helm=4.2.0 prometheus=2.34.0
	install_minio
	install_from_conda seaweedfs seaweedfs=4.18
	install_wheels python kubernetes==37.0.3
	install_packages prometheus-alertmanager
	install_go "$go/go.mod"
	CGO_ENABLED=0 GOBIN=$tools/go go install -C "$go" -trimpath -ldflags '-s -w' ./...
	install_node_modules javascript @kubernetes/client-node@2.0.3
	cargo install --locked --debug --path tests/stories/clients/kube-rs --target-dir "$tools/kube-rs" --root "$tools/kube-rs"
	export PATH=$tools/conda/bin:$tools/minio/bin:$tools/seaweedfs/bin:$tools/go:$tools/kube-rs/bin:$PATH PYTHONPATH=$tools/python NODE_PATH=$tools/javascript/node_modules
}
part_clients() { stories --test-threads=2 --skip=security:: "${with_clients[@]}"; }

tools_for_volumes() {
	install_restic
	install_minio
	install_packages sqlite3 xfsprogs
	export PATH=$tools/minio/bin:$PATH
}
part_volumes() { stories --test-threads=2 "${with_restic[@]}"; }
tools_for_volume-faults() { tools_for_volumes; }
part_volume-faults() { stories --test-threads=1 --ignored --nocapture volumes::faults:: volumes::damage:: volumes::disasters::; }

part_quickstart() { # the README's first command, on a machine that is a network namespace
	local host=cqs$$ dir=$log/$part status=0 name
	[ -z "$unoptimized" ] || use_binary
	# Without a URL, install.sh takes the release build of the checkout.
	if [ -n "${CORACLE_BIN:-}" ]; then
		name=coracle-linux-$(dpkg --print-architecture)
		install -D "$CORACLE_BIN" "$dir/release/$name"
		(cd "$dir/release" && sha256sum "$name" >"$name.sha256")
		export INSTALL_CORACLE_URL=$dir/release
	fi
	use_binary
	install_kubectl
	printf '%s\n' "$host" "${host}o" >>"$log/netns"
	ip netns add "$host"; ip netns add "${host}o"
	ip -n "$host" link add eth0 type veth peer name eth0 netns "${host}o"
	ip -n "$host" addr add 10.78.0.1/24 dev eth0; ip -n "${host}o" addr add 10.78.0.2/24 dev eth0
	ip -n "$host" link set lo up; ip -n "$host" link set eth0 up; ip -n "${host}o" link set eth0 up
	mkdir -p "$dir"
	export INSTALL_CORACLE_BIN_DIR=$dir/bin INSTALL_CORACLE_SYSTEMD_DIR=$dir/systemd CORACLE_DATA_DIR=$dir/data
	export CORACLE_KUBECONFIG_OUTPUT=$dir/coracle.yaml CORACLE_CONFIG_FILE=/dev/null
	nsenter --net="/run/netns/$host" ./install.sh --quickstart || status=$?
	nsenter --net="/run/netns/${host}o" curl -sSf --noproxy '*' --max-time 10 http://10.78.0.1/ | grep web- || status=$?
	"$dir/bin/coracle" uninstall --yes --data-dir "$dir/data" || status=$?
	[ ! -e "$dir/data" ] || { echo "uninstall left $dir/data"; status=1; }
	if [ $status = 0 ]; then echo "1 passed, 0 failed"; else echo "0 passed, 1 failed"; fi
	return $status
}

part_optimized() { (part_build); unoptimized=; part_quickstart; }
part_release() { use_release_binary; tests/release/run; }
part_cargo-install() { # the quick start with a binary that was built without .cargo/config.toml, from the last commit
	(cd "$log" && cargo install --locked --root "$log/cargo" --git "file://$checkout" --rev "$(git -C "$checkout" rev-parse HEAD)" coracle)
	CORACLE_BIN=$log/cargo/bin/coracle part_quickstart
}

part_soak() { use_release_binary; tests/benchmarks/figures soak 5; }
part_leader-figures() { stories --ignored --nocapture cluster::kill::how_long_the_loss_of_a_leader_lasts; }
part_api-address-figures() { stories --ignored --nocapture cluster::api_address::figures; }
part_dead-machine-figures() { stories --test-threads=1 --ignored --nocapture cluster::dead_machine::figures cluster::failover::fence::figures; }
part_fence-faults() { stories --ignored --nocapture cluster::failover::fence::never_; }
tools_for_fence-model() { install_packages spin; }
part_fence-model() { tests/models/run; }
part_false-alarms() { stories --test-threads=2 --ignored cluster::dead_machine::loss_ cluster::failover::fence::loss_ cluster::failover::handover::; }
tools_for_acme() {
	install_packages bind9 bind9-dnsutils
	install_go tests/pebble/go.mod
	CGO_ENABLED=0 GOBIN=$tools/pebble go install -C tests/pebble -trimpath tool
}
part_acme() { PATH=$tools/pebble:$PATH stories --test-threads=2 --ignored acme::; }
part_faults() {
	local with_own_part=(acme:: cni:: devices:: dra:: runtimes:: cluster::upgrade:: cluster::slow_hardware:: cluster::relay:: cluster::wireguard:: cluster::releases:: cluster::accidents:: cluster::dead_machine:: cluster::failover:: volumes:: modern_linux::)
	stories --test-threads=1 --ignored --nocapture "${with_own_part[@]/#/--skip=}"
}
part_node-add() { use_binary; tests/node-add/run; }
part_cloud() { use_binary; step tests/cloud/run; install_go tests/cloud/go.mod; . tests/conformance/go.sh; go_quick vet -C tests/cloud .; }
previous_release=08d1eb75
# The last release of the Kubernetes version that this one emulates until an upgrade is finalized.
emulated_release=bfa8b85b
use_previous_binary() { # commit; PREVIOUS_BIN saves the build
	PREVIOUS_BIN=${PREVIOUS_BIN:-$(tests/support/build-commit "$1")}
	export PREVIOUS_BIN
}
tools_for_previous-release() { use_previous_binary $previous_release; }
part_previous-release() { stories --test-threads=1 --ignored --nocapture cluster::releases::; }
tools_for_emulated-release() { use_previous_binary $emulated_release; }
part_emulated-release() { part_previous-release; }
tools_for_accidents() { install_packages vde-switch vde-wirefilter; }
part_accidents() { stories --ignored --nocapture --skip=::outages:: cluster::accidents::; }
part_outages() { stories --ignored --nocapture cluster::accidents::outages::; }
tools_for_route-keys-upgrade() { tools_for_previous-release; }
part_route-keys-upgrade() { stories --ignored ingress::keys::; }
tools_for_relay() { tools_for_previous-release; }
part_relay() { stories --test-threads=2 --ignored cluster::relay::; }
part_slow-hardware() { stories --test-threads=2 --ignored --nocapture cluster::slow_hardware::; }
part_upgrade() { stories --test-threads=1 --ignored --nocapture cluster::upgrade::; }
part_vm() { use_binary; tests/vm/run; }
part_network-figures() { network tests::figures; }
part_network-policy() {
	install_go tests/cyclonus/go.mod
	CGO_ENABLED=0 go run -C tests/cyclonus -trimpath . >"$log/cyclonus.json"
	CYCLONUS_STEPS=$log/cyclonus.json network tests::cyclonus
}
install_ko() { install_go_program ko github.com/google/ko 0.18.1; }
part_real-images() {
	local checks
	install_packages buildah umoci mmdebstrap jq openssl tzdata
	require_program mvn "install Maven 3.10"
	version_at_least "$(jlink --version 2>/dev/null)" 25 || fail "needs the programs of JDK 25 or later in PATH"
	install_go tests/real-images/ko/go.mod
	install_kubectl
	install_ko
	use_binary
	read -ra checks <<<"${CHECKS:-}"
	PATH=$tools/ko/bin:$PATH tests/real-images/run "${checks[@]}"
}

# shellcheck shell=bash disable=SC2154
# The slow parts of tests/run that are written in Rust. $log and $tools are set there.

part_dev-rounds() { stories --ignored --nocapture dev::rounds::; }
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

part_leader-figures() { stories --ignored --nocapture cluster::kill::how_long_the_loss_of_a_leader_lasts; }
part_api-address-figures() { stories --ignored --nocapture cluster::api_address::figures; }
part_dead-machine-figures() { stories --test-threads=1 --ignored --nocapture cluster::dead_machine::figures cluster::failover::fence::figures; }
part_fence-faults() { stories --ignored --nocapture cluster::failover::fence::never_; }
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
part_network-figures() { network tests::figures; }
part_network-policy() {
	install_go tests/cyclonus/go.mod
	CGO_ENABLED=0 go run -C tests/cyclonus -trimpath . >"$log/cyclonus.json"
	CYCLONUS_STEPS=$log/cyclonus.json network tests::cyclonus
}

# shellcheck shell=bash disable=SC2154
# The slow parts of tests/run that are written in Rust. $log and $tools are set there.

part_dev-rounds() { stories --ignored --nocapture dev::rounds::; }
short_dev-rounds() { ROUNDS=4 part_dev-rounds; }

install_minio() { install_from_conda minio minio-server=2025.01.20.14.49.07; }
# Debian has no helm, MinIO or SeaweedFS, and builds Prometheus without discovery in Kubernetes, so they come from conda-forge.
tools_for_short_clients() {
	install_from_conda conda kubernetes-helm=4.2.0 prometheus=2.34.0
	install_wheels python kubernetes==37.0.3
	install_node_modules javascript @kubernetes/client-node@2.0.3
	export PATH=$tools/conda/bin:$PATH PYTHONPATH=$tools/python NODE_PATH=$tools/javascript/node_modules
}
tools_for_clients() {
	local go=tests/stories/clients/go
	tools_for_short_clients
	install_minio
	install_from_conda seaweedfs seaweedfs=4.18
	install_packages prometheus-alertmanager
	install_go "$go/go.mod"
	CGO_ENABLED=0 GOBIN=$tools/go go install -C "$go" -trimpath -ldflags '-s -w' ./...
	cargo install --locked --debug --path tests/stories/clients/kube-rs --target-dir "$tools/kube-rs" --root "$tools/kube-rs"
	export PATH=$tools/minio/bin:$tools/seaweedfs/bin:$tools/go:$tools/kube-rs/bin:$PATH
}
part_clients() { stories --test-threads=2 --skip=security:: "${with_clients[@]}"; }
# Only programs that need no compiler.
short_clients() {
	stories --test-threads=2 clients::{helm_takes_,the_python_,the_javascript_} monitoring::prometheus_finds_everything_
}

tools_for_volumes() {
	tools_for_short_volumes
	install_minio
	install_packages xfsprogs
	export PATH=$tools/minio/bin:$PATH
}
part_volumes() { stories --test-threads=2 "${with_restic[@]}"; }
tools_for_short_volumes() { install_restic; install_packages sqlite3; }
short_volumes() { stories --test-threads=2 volumes::backups::a_busy_application_ volumes::disasters::the_volume_backup_of_each_release_; }
tools_for_volume-faults() { tools_for_volumes; }
part_volume-faults() {
	step stories --test-threads=1 --ignored --nocapture volumes::faults:: volumes::damage:: volumes::disasters::
	RESTARTS=20 stories database::updates::postgresql_
}
tools_for_short_volume-faults() { tools_for_short_volumes; }
short_volume-faults() { KILLS=2 stories --ignored --nocapture volumes::faults::kills_; }

part_leader-figures() { stories --ignored --nocapture cluster::kill::how_long_the_loss_of_a_leader_lasts; }
part_api-address-figures() { stories --ignored --nocapture cluster::api_address::figures; }
part_dead-machine-figures() { stories --test-threads=1 --ignored --nocapture cluster::dead_machine::figures cluster::failover::fence::figures; }
part_fence-faults() { stories --ignored --nocapture cluster::failover::fence::never_; }
# With this seed, the writer's machine hangs, and then its process is killed.
short_fence-faults() { FAULTS=1 PROCS=1 SEED=20 part_fence-faults; }
part_false-alarms() { stories --test-threads=2 --ignored cluster::dead_machine::loss_ cluster::failover::fence::loss_ cluster::failover::handover::; }
# One restart in each story. The parts beside it keep the cores busy.
short_false-alarms() { MINUTES=0.5 BUSY_THREADS=0 stories --test-threads=2 --ignored cluster::dead_machine::loss_ cluster::failover::fence::loss_; }

tools_for_short_acme() {
	install_go tests/pebble/go.mod
	CGO_ENABLED=0 GOBIN=$tools/pebble go install -C tests/pebble -trimpath tool
	export PATH=$tools/pebble:$PATH
}
tools_for_acme() { tools_for_short_acme; install_packages bind9 bind9-dnsutils; }
part_acme() { stories --test-threads=2 --ignored acme::; }
short_acme() { stories --ignored acme::a_short_lived_; }

part_faults() {
	local with_own_part=(acme:: cni:: devices:: dra:: runtimes:: cluster::upgrade:: cluster::slow_hardware:: cluster::relay:: cluster::wireguard:: cluster::releases:: cluster::accidents:: cluster::dead_machine:: cluster::failover:: volumes:: modern_linux::)
	with_own_part+=(life:: dev::rounds:: ingress::keys:: cluster::kill::how_long_ cluster::api_address::figures)
	stories --test-threads=1 --ignored --nocapture "${with_own_part[@]/#/--skip=}"
}
short_faults() {
	KILLS=10 LEAK_ROUNDS=2 STATE_FILES='Truncate: server/db/member.json' stories --test-threads=2 --ignored --nocapture \
		cluster::kill::a_hundred_ leaks::killed_ cluster::state_files::each_ cluster::large_state::
}

previous_release=08d1eb75
use_previous_binary() { # commit; PREVIOUS_BIN saves the build
	PREVIOUS_BIN=${PREVIOUS_BIN:-$(tests/support/build-commit "$1")}
	export PREVIOUS_BIN
}
tools_for_previous-release() { use_previous_binary $previous_release; }
part_previous-release() { stories --test-threads=1 --ignored --nocapture cluster::releases::; }
short_previous-release() { stories --ignored --nocapture cluster::releases::command::a_server_and_an_agent_; }

tools_for_accidents() { install_packages vde-switch vde-wirefilter; }
part_accidents() { stories --ignored --nocapture --skip=::outages:: cluster::accidents::; }
# With this seed, three servers on bad links meet a new address, a partition and a power cut of all machines.
short_accidents() { SEEDS=15 ROUNDS=1 stories --ignored --nocapture cluster::accidents::many_rounds_; }
part_outages() { stories --ignored --nocapture cluster::accidents::outages::; }
# With this seed, the switch of three servers fails, and then the link of one.
short_outages() { SEEDS=30 ROUNDS=1 PROCS=1 CALM_SECONDS=0 part_outages; }

tools_for_route-keys-upgrade() { tools_for_previous-release; }
part_route-keys-upgrade() { stories --ignored ingress::keys::; }
short_route-keys-upgrade() { part_route-keys-upgrade; }
tools_for_relay() { tools_for_previous-release; }
part_relay() { stories --test-threads=2 --ignored cluster::relay::; }
tools_for_short_relay() { :; }
short_relay() {
	stories --test-threads=3 --ignored cluster::relay::{a_public_server_publishes_,a_connection_outlasts_a_new_,a_connection_moves_} \
		cluster::relay::encryption::nothing_readable_
}

tools_for_slow-hardware() { tools_for_accidents; }
part_slow-hardware() { stories --test-threads=2 --ignored --nocapture cluster::slow_hardware::; }
short_slow-hardware() { KBITS=4000 SYNC_MILLISECONDS=600 part_slow-hardware; }
part_upgrade() { stories --test-threads=1 --ignored --nocapture cluster::upgrade::; }
short_upgrade() { stories --ignored --nocapture cluster::upgrade::faults::an_upgrade_survives_; }

part_network-figures() { network tests::figures; }
tools_for_network-policy() {
	. tests/conformance/go.sh
	install_go tests/cyclonus/go.mod
	install_pinned cyclonus "$(cat tests/cyclonus/{main.go,go.mod,go.sum} | sha256sum)" write_cyclonus_steps
}
write_cyclonus_steps() { mkdir "$tools/cyclonus" && go_quick run -C tests/cyclonus . >"$tools/cyclonus/steps.json"; }
part_network-policy() { CYCLONUS_STEPS=$tools/cyclonus/steps.json network tests::cyclonus; }
# Every tenth step. Those that have more than the first nine pods all stay, because the order of new pods decides their addresses.
short_network-policy() {
	local seed
	seed=$(commit_seed)
	echo "seed $seed"
	awk -v seed="$seed" '(NR + seed) % 10 == 0 || /"Number":(9|[1-9][0-9])/' "$tools/cyclonus/steps.json" >"$log/cyclonus.json"
	CYCLONUS_STEPS=$log/cyclonus.json network tests::cyclonus
}

# shellcheck shell=bash disable=SC2154
# The parts of tests/run that migrate a cluster in k3s's layout. $log is set there.

tools_for_migrate() { tests/migrate/build >/dev/null; }
tools_for_migrate-machines() { tools_for_migrate; }
tools_for_migrate-network() { tools_for_migrate; }
tools_for_migrate-interruptions() { tools_for_migrate; }
tools_for_migrate-figures() { tools_for_migrate; }

migration() { # scenario
	use_binary
	tests/migrate/run "$1" "$log/migrate-$1"
}

part_migrate() { step migration hand-over; migration one-machine; }
short_migrate() { migration hand-over; }
part_migrate-machines() { step migration agents; migration servers; }
short_migrate-machines() { migration servers-there; }
part_migrate-network() {
	use_binary
	in_package src/machine/migrate lib.rs --ignored --nocapture network::tests::machines_move
}
short_migrate-network() { VARIANTS=vxlan,iptables,nft part_migrate-network; }
part_migrate-interruptions() { step migration failures; migration interruptions; }
short_migrate-interruptions() { INTERRUPTIONS=2 SEED=$(commit_seed) migration interruptions; }
part_migrate-figures() { migration downtime; }

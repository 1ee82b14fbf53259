# shellcheck shell=bash disable=SC2154
# Parts of tests/run in user-mode Linux. $log is set there.

# These compile, lint, or start a guest themselves.
is_host_only() { is_among "$1" "${builds[@]}" "${linters[@]}" modern-linux node-add-systemd replicated wireguard site doc vm advisories; }

# The guest has no network and one slow processor, so the host installs and compiles everything first.
in_guest() { # the command that starts the guest
	local programs=$PWD/target/tests/programs-$part.json options=()
	install_kubectl
	use_binary
	compile_tests
	cp "$run/programs.json" "$programs"
	[ "$form" = full ] || options=(--short)
	# The counts of the inner run stand twice in its output, and must be summed once.
	COMPILED_PROGRAMS=$programs "$@" tests/run "${options[@]}" "$part" | sed -uE '/^== /s/: [0-9]+ passed, .*//'
}

tools_for_node-add-systemd() { tests/uml/run --prepare; tests/node-add/run --prepare; }
part_node-add-systemd() { use_binary; tests/node-add/run --systemd; }
short_node-add-systemd() { part_node-add-systemd; }

guest_stories() { # --systemd or nothing, arguments of the test program
	local program
	install_kubectl
	use_binary
	program=$(test_program tests/stories/main.rs)
	require_tests "$program" "${@:2}"
	tests/uml/run ${1:+"$1"} "$program" "${@:2}"
}

tools_for_short_modern-linux() { tests/uml/run --prepare; }
tools_for_modern-linux() { tools_for_short_modern-linux; tools_for_stories; }
part_modern-linux() { # what depends on cgroup v2, AppArmor or systemd, and the stories of pods and volumes with them
	local runtime
	use_binary
	runtime=$(test_program agent/tests/runtime/main.rs)
	step guest_stories --systemd --ignored --test-threads=1 modern_linux::
	step tests/uml/run --systemd env --chdir=agent "$runtime"
	step guest_stories --systemd --test-threads=2 pods:: storage:: --skip=cluster:: --skip=security::
}
# The limits, weights and statistics of pods on cgroup v2, and the service under systemd.
short_modern-linux() {
	guest_stories --systemd --include-ignored --test-threads=1 modern_linux::{limits::a_container_,nested_cgroups::,quickstart::} resources::pods_leave_
}

tools_for_replicated() { tests/replicated/image; }
part_replicated() { # FAULTS for each layout; SEED
	local layout
	use_binary
	for layout in witness three; do
		step tests/replicated/run stories --layout $layout
		step tests/replicated/run faults "${FAULTS:-150}" --layout $layout --seed "${SEED:-$(commit_seed)}"
	done
}
short_replicated() { use_binary; tests/replicated/run faults 2 --only power-primary isolate-primary disk-secondary --seed "$(commit_seed)"; }

tools_for_short_wireguard() { tests/uml/run --prepare; }
tools_for_wireguard() { tools_for_short_wireguard; tools_for_previous-release; }
# WireGuard through NAT and through the relay, on a kernel that has it.
part_wireguard() { guest_stories '' --ignored --test-threads=1 cluster::wireguard::; }
short_wireguard() { guest_stories '' --ignored cluster::wireguard::a_default_cluster_mixes_; }

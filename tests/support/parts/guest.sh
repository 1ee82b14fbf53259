# shellcheck shell=bash disable=SC2154
# Parts of tests/run in user-mode Linux. $log is set there.

# These compile, lint, or start a guest themselves.
is_host_only() { printf '%s\n' build compile optimized modern-linux node-add-systemd wireguard site vm advisories "${linters[@]}" | grep -x -- "$1" >/dev/null; }

# The guest has no network and one slow processor, so the host installs and compiles everything first.
in_guest() { # part, the command that starts the guest
	local name=$1 programs=$PWD/target/tests/programs.json
	shift
	install_tools "$name"
	install_kubectl
	use_binary
	compile_tests
	cp "$log/programs.json" "$programs"
	# The counts of the inner run stand twice in its output, and must be summed once.
	COMPILED_PROGRAMS=$programs "$@" tests/run "$name" | sed -uE '/^== /s/: [0-9]+ passed, .*//'
}

tools_for_node-add-systemd() { tests/uml/run --prepare; }
part_node-add-systemd() { use_binary; tests/node-add/run --systemd; }

tools_for_modern-linux() { tests/uml/run --prepare; tools_for_stories; }
part_modern-linux() { # what depends on cgroup v2, AppArmor or systemd, and the stories of pods and volumes with them
	local runtime stories guest=(tests/uml/run --systemd)
	install_kubectl
	use_binary
	runtime=$(test_program agent/tests/runtime/main.rs)
	stories=$(test_program tests/stories/main.rs)
	step "${guest[@]}" "$stories" --ignored --test-threads=1 modern_linux::
	step "${guest[@]}" env --chdir=agent "$runtime"
	step "${guest[@]}" "$stories" --test-threads=2 pods:: storage:: --skip=cluster:: --skip=security::
}

tools_for_wireguard() { tests/uml/run --prepare; tools_for_previous-release; }
part_wireguard() { # WireGuard through NAT and through the relay, on a kernel that has it
	local stories
	install_kubectl
	use_binary
	stories=$(test_program tests/stories/main.rs)
	step tests/uml/run "$stories" --ignored --test-threads=1 cluster::wireguard::
}

# shellcheck shell=bash disable=SC2154
# The parts of tests/run for other runtimes than the built-in one. $log is set there.

tools_for_runtimes() { install_packages containerd crun runc runsc; }
part_runtimes() { stories --test-threads=2 --ignored runtimes::; }
short_runtimes() {
	KILLS=3 stories --test-threads=2 --ignored runtimes::containerd::{a_pod_runs_in_containerd_,fifty_kills_} \
		runtimes::oci::{the_default_runtime_,fifty_kills_}
}
tools_for_conformance-containerd() { install_packages containerd runc; tools_for_conformance; }
part_conformance-containerd() { # the conformance tests of sig-node, or those that CONFORMANCE_NAMES lists
	use_binary
	install_kubectl
	chosen_tests
	if [ -z "${CONFORMANCE_NAMES:-}" ]; then
		echo "SKIPPED ImageVolume: image volumes need the built-in runtime"
		sed -i '/\[sig-node\]/!d; /\] ImageVolume /d' "$log/names"
	fi
	unshare --mount tests/containerd conformance "$log/$part" "$log/names"
}
short_conformance-containerd() {
	node_tests | grep -v '\] ImageVolume ' | sample_tests 4
	CONFORMANCE_NAMES=$(<"$log/names") part_conformance-containerd
}

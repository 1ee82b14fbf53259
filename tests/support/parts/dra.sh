# shellcheck shell=bash disable=SC2154
# The parts of tests/run for dynamic resource allocation. $log is set there.

tools_for_dra() {
	dra_cache=$(tests/conformance/build dra | tail -n1)
	export DRA_TEST_DRIVER=$dra_cache/dra-test-driver
}
part_dra() { stories --test-threads=1 --ignored --nocapture dra::; }
short_dra() { DRA_ROUNDS=3 stories --test-threads=2 --ignored --nocapture dra::slow::{killed_,upstreams_}; }

tools_for_dra-e2e() { tools_for_dra; tests/conformance/build test; }
# Upstream's tests, without those of features and of beta APIs that upstream has off by default.
dra_tests() { tests/conformance/run /dev/null --focus '\[DRA\]' --dry-run | grep -vE '\[Alpha\]|\[Feature:OffByDefault\]|with v1beta. API'; }
run_dra_tests() { # those in $log/names
	local dir=$log/hosts status=0
	use_binary
	install_kubectl
	# The tests' manifests name /var/lib/kubelet and /var/run/cdi.
	PRIVATE='/run /var/lib' CORACLE_KUBELET_ROOT_DIR=/var/lib/kubelet IMAGES=$dra_cache/images/out/dra.tar tests/hosts up "$dir" 1 2
	timeout 7200 tests/conformance/run "$dir/kubeconfig" --names "$log/names" --procs "${PROCS:-6}" \
		--in "$(tests/hosts netns "$dir" a1)" --out "$log/$part-results" || status=$?
	tests/hosts down "$dir" || status=$?
	return $status
}
part_dra-e2e() { dra_tests >"$log/names"; run_dra_tests; }
# Six quick tests, spread evenly over the list, which all run at once.
short_dra-e2e() {
	dra_tests | grep -vE '\[(Serial|Disruptive|Slow)\]' | sort |
		awk '{ names[NR] = $0 } END { for (n = 1; n <= 6; n++) print names[int(n * NR / 6)] }' >"$log/names"
	run_dra_tests
}

# shellcheck shell=bash disable=SC2154
# The parts of tests/run for dynamic resource allocation. $log is set there.

tools_for_dra() { tests/conformance/build dra; }
tools_for_dra-e2e() { tools_for_dra; }

part_dra() {
	local cache
	cache=$(tests/conformance/build dra | tail -n1)
	DRA_TEST_DRIVER=$cache/dra-test-driver stories --test-threads=1 --ignored --nocapture dra::
}

# Upstream's tests, without those of features and of beta APIs that upstream has off by default.
part_dra-e2e() {
	local dir=$log/hosts cache status=0
	use_binary
	install_kubectl
	cache=$(tests/conformance/build dra | tail -n1)
	tests/conformance/run /dev/null --focus '\[DRA\]' --dry-run | grep -vE '\[Alpha\]|\[Feature:OffByDefault\]|with v1beta. API' >"$log/names"
	# The tests' manifests name /var/lib/kubelet and /var/run/cdi.
	PRIVATE='/run /var/lib' CORACLE_KUBELET_ROOT_DIR=/var/lib/kubelet IMAGES=$cache/images/out/dra.tar tests/hosts up "$dir" 1 2
	timeout 7200 tests/conformance/run "$dir/kubeconfig" --names "$log/names" --procs "${PROCS:-6}" \
		--in "$(tests/hosts netns "$dir" a1)" --out "$log/$part-results" || status=$?
	tests/hosts down "$dir" || status=$?
	return $status
}

# shellcheck shell=bash disable=SC2154
# The container runtime's tests on Debian's kernel with cgroup v2 and AppArmor, as tests/cross/boot runs them on ARM.
# That kernel is too old for pods with a user namespace, so their tests are reported as skipped.

runtime_tests_pass() {
	vm exec --timeout 3600 "$prefix-1" 'CORACLE_SHIM=/root/coracle-shim /root/runtime-tests --skip figures:: 2>&1' | tee "$dir/runtime" || true
	{ grep '^SKIPPED ' "$dir/runtime" || true; echo "runtime: $(grep -c '^test .* ok ' "$dir/runtime") tests succeeded"; } >>"$dir/figures"
	grep -x '[1-9][0-9]* passed, 0 failed' "$dir/runtime" && return
	grep -A1 'panicked at' "$dir/runtime" | cut -c-200 || true
	grep FAILED "$dir/runtime" || true
	return 1
}

part_runtime() {
	local tests shim triple=x86_64-unknown-linux-gnu
	if [ -n "${RUNTIME_TESTS:-}" ]; then
		tests=$RUNTIME_TESTS/runtime-tests shim=$RUNTIME_TESTS/coracle-shim
	else
		# Building the workspace also builds the shim.
		tests=$(. tests/support/parts/build.sh && run=$dir test_program agent/tests/runtime/main.rs)
		shim=target/$triple/shim/$triple/shim/coracle-shim
	fi
	[ -f "$tests" ] && [ -f "$shim" ] || fail "$tests or $shim is missing"
	vm up "$prefix-1" --mem 1024M
	vm put "$prefix-1" "$tests" /root/runtime-tests
	vm put "$prefix-1" "$shim" /root/coracle-shim
	story "the container runtime's tests pass" runtime_tests_pass
}

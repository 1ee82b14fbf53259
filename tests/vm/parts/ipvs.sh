# shellcheck shell=bash disable=SC2154
# The unit test of coracle migrate that needs a kernel with IPVS.

ipvs_test_passes() {
	on 1 '/root/tests --ignored --nocapture network::tests::only_the_virtual_servers 2>&1' | tee "$dir/ipvs"
	grep -q ' 1 passed;' "$dir/ipvs" && ! grep -q SKIPPED "$dir/ipvs"
}

part_ipvs() {
	local -x VMRIG_DIR=$rigs-migrate VMRIG_PACKAGES=$MIGRATE_PACKAGES
	local tests
	tests=${MIGRATE_TESTS:-$(. tests/support/parts/build.sh && run=$dir test_program src/machine/migrate/lib.rs)}
	strip -o "$dir/tests" "$tests"
	vm up "$prefix-1"
	vm put "$prefix-1" "$dir/tests" /root/tests
	story "a migration removes kube-proxy's virtual servers and no others" ipvs_test_passes
}

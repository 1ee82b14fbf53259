# shellcheck shell=bash disable=SC2154
# One cluster through everything that happens to a small firm. $tools is set in tests/run.

tools_for_life() {
	install_restic
	install_minio
	install_packages postgresql
	export PATH=$tools/minio/bin:$PATH
}
part_life() { SEED=${SEED:-$(commit_seed)} stories --ignored --nocapture life::; }

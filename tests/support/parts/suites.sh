# shellcheck shell=bash disable=SC2154
# The parts of tests/run that run by default. $log and $tools are set there.

# The stories that need programs of other projects.
with_clients=(alerts::alertmanager_ clients:: monitoring:: kms:: csi:: offsite:: recovery::manual::a_backup_)
with_restic=(volumes::backups:: volumes::disasters::)

in_package() { # package folder, main file below it, arguments of the test program
	local folder=$1 program
	program=$(test_program "$1/$2")
	shift 2
	(cd "$folder" && "$program" "$@")
}
runtime() { in_package agent tests/runtime/main.rs "$@"; }
network() { in_package agent/network src/lib.rs --ignored --nocapture --test-threads=1 "$@"; }
stories() { # arguments of the test program
	local program
	install_kubectl
	use_binary
	program=$(test_program tests/stories/main.rs)
	"$program" "$@"
}

in_folder() { cd "$1" && "$2"; }
# Not through cargo, which would wait for the linters that compile meanwhile.
part_unit() {
	local programs folder program
	programs=$(unit_programs)
	while IFS=$'\t' read -r folder program; do
		echo "== ${program##*/}"
		step in_folder "$folder" "$program" </dev/null
	done <<<"$programs"
}
part_raft() { in_package raft tests/stories/main.rs; }
part_runtime() {
	local name
	step runtime --skip escape::
	# The filter that imitates the old kernel would be visible in the one story that expects no filter.
	for name in root:: isolation:: streams:: escape::masked; do step runtime --linux-5.10 "$name" --skip _and_filters_; done
}
tools_for_stories() { install_packages buildah runc containernetworking-plugins jq sqlite3 openvpn; }
part_stories() {
	step stories --test-threads=4 --skip=cluster::disk --skip=security:: "${with_clients[@]/#/--skip=}" "${with_restic[@]/#/--skip=}"
	# Alone: a disk cannot be removed while it is in the mount namespace of another story's server.
	step stories --test-threads=1 cluster::disk
}
tools_for_security() { install_pyyaml; }
part_security() {
	local fuzz
	fuzz=$(test_program tests/fuzz/main.rs)
	step "$fuzz" --test-threads=2
	step pairs --quick --untimed
	step runtime escape::
	step stories --test-threads=2 security::
}
tools_for_fence-model() { install_packages spin; }
part_fence-model() { tests/models/run; }

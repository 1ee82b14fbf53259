# shellcheck shell=bash disable=SC2154
# The parts of tests/run that run by default. $log, $run and $tools are set in tests/support/part.

# The stories that need programs of other projects.
with_clients=(alerts::alertmanager_ clients:: monitoring:: kms:: csi:: offsite:: recovery::manual::a_backup_)
with_restic=(volumes::backups:: volumes::claims:: volumes::disasters:: volumes::proof:: volumes::recovery::)

# Fails if a filter selects no test, so that a renamed test does not drop out of its part.
require_tests() { # test program, its arguments
	local argument options=()
	for argument in "${@:2}"; do
		[[ $argument != -* ]] || options+=("$argument")
	done
	for argument in "${@:2}"; do
		[[ $argument == -* ]] || "$1" --list "${options[@]}" "$argument" | grep ': test$' >/dev/null || fail "no test matches $argument"
	done
}

in_package() { # package folder, main file below it, arguments of the test program
	local folder=$1 program
	program=$(test_program "$1/$2")
	shift 2
	require_tests "$program" "$@"
	(cd "$folder" && "$program" "$@")
}
runtime() { # arguments of the test program, which has its own harness
	local program
	program=$(test_program agent/tests/runtime/main.rs)
	env --chdir=agent "$program" "$@" | tee "$log/runtime"
	! grep -x '0 passed, 0 failed' "$log/runtime" || fail "no test matches $*"
}
network() { in_package agent/network src/lib.rs --ignored --nocapture --test-threads=1 "$@"; }
side_by_side() { tests/support/side-by-side "$run" "$part" "$@"; } # how many at most; reads the jobs

# Runs each selected test of a program as a job of its own.
each_test() { # package folder, main file below it, arguments of the test program
	local folder=$1 program argument at_most=() nocapture=''
	program=$(test_program "$(realpath --relative-to=. "$folder/$2")")
	shift 2
	for argument; do
		case $argument in
		--test-threads=*) at_most=("${argument#*=}") ;;
		--nocapture) nocapture=$'\t--nocapture' ;;
		esac
	done
	"$program" --list --format=terse "$@" | sed -n 's/: test$//p' >"$log/selected"
	# The list includes ignored tests unless only those are selected.
	is_among --ignored "$@" || is_among --include-ignored "$@" || {
		"$program" --list --format=terse --ignored | sed -n 's/: test$//p' >"$log/ignored"
		grep -vxFf "$log/ignored" "$log/selected" >"$log/rest" || true
		mv "$log/rest" "$log/selected"
	}
	for argument; do
		[[ $argument == -* ]] || grep -qF "$argument" "$log/selected" || fail "no test matches $argument"
	done
	while read -r argument; do
		printf '%s\tenv\t--chdir=%s\t%s\t--include-ignored\t--exact\t%s%s\n' "$argument" "$folder" "$program" "$argument" "$nocapture"
	done <"$log/selected" | side_by_side "${at_most[@]}"
}
stories() { # arguments of the test program
	install_kubectl
	use_binary
	each_test . tests/stories/main.rs "$@"
}

# Not through cargo, which would wait for the linters that compile meanwhile. Only an unstable option reports the time of each test.
part_unit() {
	local programs
	programs=$(unit_programs)
	step side_by_side < <(awk -F'\t' -v OFS='\t' '{ print $1, "env", "--chdir=" $2, "RUSTC_BOOTSTRAP=1", $3, "-Zunstable-options", "--report-time" }' <<<"$programs")
	# Other jobs append too, so each line must be one write.
	sed -un 's/^test \(.*\) \.\.\. .* <\([0-9.]*\)s>$/unit test\t\1\t\2\t/p' "$output" >>"$run/times.tsv"
}
part_raft() { each_test raft tests/stories/main.rs; }
part_runtime() {
	local name
	step runtime --skip escape::
	# The filter that imitates the old kernel would be visible in the one story that expects no filter.
	for name in root:: isolation:: streams:: escape::masked; do step runtime --linux-5.10 "$name" --skip _and_filters_; done
}
tools_for_stories() { install_packages buildah runc containernetworking-plugins jq sqlite3 openvpn; }
part_stories() { stories --skip=security:: "${with_clients[@]/#/--skip=}" "${with_restic[@]/#/--skip=}"; }
tools_for_security() { install_pyyaml; }
part_security() {
	step stories security::
	step pairs --quick --untimed
	step runtime escape::
	step each_test . tests/fuzz/main.rs
}
tools_for_models() { install_packages spin; }
part_models() { tests/models/run; }

# shellcheck shell=bash disable=SC2154
# Waiting, and the cluster of tests/hosts in the folder $dir, for the suites and benchmarks in shell. Source this file.

hosts_program=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../hosts")

# Repeats a command until it succeeds. Only the attempt after the deadline shows its output, which then explains the failure.
await() { # seconds, command...
	local deadline=$((SECONDS + $1))
	while [ $SECONDS -lt $deadline ]; do
		if "${@:2}" >/dev/null 2>&1; then return 0; fi
		sleep "${poll_interval:-0.3}"
	done
	"${@:2}" >&2
}
has_exited() { ! grep -qs '^State:\s*[^Z[:space:]]' "/proc/$1/status"; } # pid

hosts() { "$hosts_program" "$1" "$dir" "${@:2}"; } # verb, its arguments after the folder
kube() { hosts enter s1 kubectl --kubeconfig "$dir/kubeconfig" --cache-dir "$dir/cache" "$@"; }
remove_cluster() {
	hosts down >/dev/null
	rm -rf --one-file-system "$dir"
}

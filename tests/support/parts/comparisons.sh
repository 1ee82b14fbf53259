# shellcheck shell=bash disable=SC2154
# The parts of tests/run that compare Coracle with upstream's programs. $log and $part are set there.

# Each program exits with an error for a difference that is not in its list of known ones.
comparison() { # program, its options
	local report=target/comparisons/$part.txt status=0
	use_binary
	mkdir -p "${report%/*}"
	"$@" >"$report" || status=$?
	[ $status = 0 ] || { tail -n 80 "$report"; fail "$1 exited with $status; see $report"; }
	tail -n1 "$report" | grep -qE '^[1-9][0-9]* (requests|pods), [0-9]+ differ' || fail "$1 did not finish; see $report"
	echo "| $(tail -n1 "$report") | $report |"
	echo "1 passed, 0 failed"
}

tools_for_differential() { install_pyyaml; tests/conformance/build oracle; tests/conformance/build test; }
part_differential() { comparison tests/differential/run; }
short_differential() { comparison tests/differential/run --parts static,requests; }

tools_for_reference-node() { install_pyyaml; tests/conformance/build all; tests/reference-node/fetch-runtime; }
part_reference-node() { comparison tests/reference-node/compare; }
short_reference-node() { comparison tests/reference-node/compare --only '^(default-.*|environment|users|resources|volumes|exit-codes)$'; }

tools_for_ingress-differential() { install_pyyaml; install_kubectl; python3 -B tests/support/proxies.py; }
part_ingress-differential() { use_binary; tests/ingress-differential/run "$@"; }
short_ingress-differential() { part_ingress-differential --only '^(nginx|traefik)/(ingress|auth)/'; }

# shellcheck shell=bash disable=SC2154
# The parts of tests/run that compare Coracle with upstream's programs. $log and $part are set there.

# Each program exits with an error for a difference that is not in its list of known ones.
comparison() { # program
	local report=target/comparisons/$part.txt status=0
	use_binary
	mkdir -p "${report%/*}"
	"$1" >"$report" || status=$?
	[ $status = 0 ] || { tail -n 80 "$report"; fail "$1 exited with $status; see $report"; }
	tail -n1 "$report" | grep -qE '^[1-9][0-9]* (requests|pods), [0-9]+ differ' || fail "$1 did not finish; see $report"
	echo "| $(tail -n1 "$report") | $report |"
}

part_differential() { comparison tests/differential/run; }
part_ingress-differential() { use_binary; install_pyyaml; tests/ingress-differential/run; }
part_reference-node() { comparison tests/reference-node/compare; }

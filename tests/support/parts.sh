# shellcheck shell=bash disable=SC2034
# Defines the parts of tests/run. Source this file in the root of the checkout.

PATH=$PATH:/usr/local/go/bin
. tests/support/install.sh
. tests/support/selection.sh
for file in tests/support/parts/*.sh; do
	# shellcheck source=/dev/null
	. "$file"
done

builds=(build compile)
defaults=(stories security unit runtime raft models quickstart)
linters=(clippy fmt deny shell python go javascript typescript workflows selection)

is_function() { declare -F "$1" >/dev/null; }
is_among() { printf '%s\n' "${@:2}" | grep -xF -- "$1" >/dev/null; } # name, names
defined_parts() { compgen -A function part_ | cut -c6-; }
# By exclusion, so that a new part is included. Figures and screenshots are not tests.
slow_parts() {
	defined_parts | grep -vxE 'vm|.*-(figures|screenshots)' | grep -vxFf <(printf '%s\n' "${builds[@]}" "${defaults[@]}" "${linters[@]}")
}

is_too_late() { [ "$1" = short ] && [ -n "${NO_START_AFTER:-}" ] && [ "$EPOCHSECONDS" -gt "$NO_START_AFTER" ]; } # full | short

install_tools() { # part, full | short
	if [ "$2" = short ] && is_function "tools_for_short_$1"; then "tools_for_short_$1"
	elif is_function "tools_for_$1"; then "tools_for_$1"
	fi
}

# shellcheck shell=bash
# Checks that a suite makes before it starts. Each one exits with code 2 and names what is missing.

checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
script=$(realpath "$0")

fail() { echo "${script#"$checkout"/}: $*" >&2; exit 2; }

# Prints the comment at the top of the calling script.
usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$script"; }

require_root() { [ "$(id -u)" = 0 ] || fail "needs root"; }

is_installed() { [ "$(dpkg-query --show --showformat '${db:Status-Status}\n' "$1" 2>/dev/null | grep -cx installed)" != 0 ]; }

require_program() { # name, how to install it
	command -v "$1" >/dev/null || fail "needs $1 in PATH; $2"
}

# Prints the absolute path of the binary under test.
coracle_binary() { # cargo profile (default: release)
	local profile=${1:-release}
	local binary=${CORACLE_BIN:-$checkout/target/$(uname -m)-unknown-linux-gnu/$profile/coracle}
	[ -f "$binary" ] && [ -x "$binary" ] || fail "no binary at $binary; run 'cargo build --profile $profile' or set CORACLE_BIN"
	realpath "$binary"
}

# Prints the version of the program in an installed Debian package.
package_version() { dpkg-query --show --showformat '${source:Upstream-Version}' "$1"; }

# Begins a Markdown table.
header() { # titles of the columns
	printf '| %s ' "$@"
	printf '|\n'
	printf '| --- %.0s' "$@"
	printf '|\n'
}

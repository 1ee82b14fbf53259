#!/bin/sh
# Installs Coracle and starts it. This script fetches or builds the binary and verifies it; `coracle install` does the rest.
#
# From a release, whose copy of this script contains its URL and its public key:
#   curl -sfL URL/install.sh | sudo sh -
# In an unpacked air-gap bundle, or in a checkout, where the binary is built if it is missing or outdated:
#   sudo ./install.sh                 install and start a server
#   sudo ./install.sh --quickstart    also deploy an example (examples/web.yaml), with an Ingress on port 80
#   sudo ./install.sh recover DEST    bring back a lost cluster from its backups (see `coracle recover --help`)
# To join a cluster, also set CORACLE_URL=https://SERVER:6443 and CORACLE_TOKEN. End with `sh -s - server` to join as a server.
#
# The first argument may be `server` or `agent` (default: server, or agent if CORACLE_URL is set). Arguments that are not listed here
# are passed to that command. The installer checks the settings and the machine first, and exits with 0 only when the node is Ready.
#
# Run it again to upgrade or to change settings: the service restarts if anything changed. It keeps the role, flags and variables
# of earlier runs. A setting that you give again replaces its earlier value, or its whole list.
#   --unset NAME                      remove an earlier flag or variable, such as tls-san or HTTP_PROXY; may be repeated
#   --reset-settings                  remove all earlier flags and variables except data-dir, config, server and the tokens
#
# Environment:
#   INSTALL_CORACLE_VERSION           version to install, such as 0.2.0 (default: that of the release this script belongs to)
#   INSTALL_CORACLE_URL               URL or absolute path of the directory with coracle-linux-<amd64|arm64|armv7>, its .sha256
#                                     and, if signed, its .sig; {version} stands for the version. The binary may be
#                                     compressed (.xz, .gz); checksum and signature cover the uncompressed file
#   INSTALL_CORACLE_BINARY            file to install instead of a download or a build
#   INSTALL_CORACLE_KUBECTL           kubectl to install into the data directory (default: that of an air-gap bundle)
#   INSTALL_CORACLE_SHA256            required SHA-256 of the binary, whether downloaded, built or already installed
#   INSTALL_CORACLE_PUBLIC_KEY        public key that verifies the download: a PEM file or its contents
#   INSTALL_CORACLE_EXEC              command and arguments, placed before the script's own arguments
#   INSTALL_CORACLE_NAME              name the service coracle-NAME (default: coracle or coracle-agent)
#   INSTALL_CORACLE_BIN_DIR           directory for the binary (default: /usr/local/bin, or /opt/bin if that is read-only)
#   INSTALL_CORACLE_BIN_DIR_READ_ONLY true: do not write to the binary's directory; use the installed binary
#   INSTALL_CORACLE_SYSTEMD_DIR       directory for the systemd units (default: /etc/systemd/system)
#   INSTALL_CORACLE_SKIP_DOWNLOAD     true: use the installed binary
#   INSTALL_CORACLE_SKIP_ENABLE       true: do not enable or start the service
#   INSTALL_CORACLE_SKIP_START        true: do not start the service
#   INSTALL_CORACLE_FORCE_RESTART     true: restart the service even if nothing changed
#   INSTALL_CORACLE_TIMEOUT           seconds to wait for each of the API, the node and the example (default: 300)
#   INSTALL_CORACLE_SKIP_SYSTEMD      true: start Coracle as a background process, even with systemd or OpenRC
#   INSTALL_CORACLE_REPLICATION       true: install the distribution's packages that replicated volumes need
#   INSTALL_CORACLE_AS_K3S            true: read K3S_* and INSTALL_K3S_*, and use k3s's directories, command and service name
#   CORACLE_*                         server or agent settings (CORACLE_DATA_DIR, CORACLE_NODE_NAME, ...), saved for the service
#   HTTP_PROXY, HTTPS_PROXY, NO_PROXY proxy settings, saved for the service, as is ALL_PROXY; also with the prefix CONTAINERD_
#   AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN, AWS_PROFILE, AWS_SHARED_CREDENTIALS_FILE and
#   AWS_EC2_METADATA_SERVICE_ENDPOINT credentials for snapshots in S3, saved for the service of a server
# Tokens, S3 keys and the URLs of alerts and heartbeats, whether given as variables or as arguments, are stored in files that only root can read.
set -eu

# .ci/release fills in these four. RELEASE_SUMS has a line "SHA-256 NAME" for each program of the release.
RELEASE_VERSION=
RELEASE_URL=
RELEASE_SUMS=
PUBLIC_KEY=

# Packages and the OCI image write their format into this file.
PACKAGE_MARKER=/usr/lib/coracle/packaged
HERE=$(dirname "$0")
TMP=
STAGED=

say() { printf '%s\n' "$*"; }
die() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }
is() { [ "$1" = true ] || [ "$1" = 1 ]; }
have() { command -v "$1" >/dev/null 2>&1; }
cleanup() {
	[ -z "$TMP" ] || rm -rf "$TMP"
	[ -z "$STAGED" ] || rm -f "$STAGED"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

scratch() { [ -n "$TMP" ] || TMP=$(mktemp -d); }
in_checkout() { [ -f "$HERE/Cargo.toml" ] && grep -q '^name = "coracle"' "$HERE/Cargo.toml"; }
uses_binary_in_place() { is "${INSTALL_CORACLE_SKIP_DOWNLOAD:-}" || is "${INSTALL_CORACLE_BIN_DIR_READ_ONLY:-}"; }

check_machine() {
	[ "$(id -u)" = 0 ] || die "root privileges are required: run this script with sudo"
	PIN=$(printf '%s' "${INSTALL_CORACLE_SHA256:-}" | tr 'A-F' 'a-f')
	case $PIN in *[!0-9a-f]*) PIN=bad ;; esac
	case ${#PIN} in 0 | 64) ;; *) die "INSTALL_CORACLE_SHA256 is '$INSTALL_CORACLE_SHA256': give the 64 hex digits that sha256sum prints" ;; esac
	[ "$(uname -s)" = Linux ] || die "unsupported operating system $(uname -s): Coracle requires Linux"
	case $(uname -m) in
	x86_64 | amd64) ARCH=amd64 ;;
	# The binary is static, so it also runs under a 32-bit userland, as that of Raspberry Pi OS.
	aarch64 | arm64) ARCH=arm64 ;;
	# armv8l is a 64-bit processor in a 32-bit environment.
	armv7l | armv8l | armv7 | armhf) ARCH=armv7 ;;
	armv[456]*) die "unsupported processor $(uname -m): Coracle requires ARMv7 or newer, so it does not run on a Raspberry Pi 1, Zero or Zero W" ;;
	*) die "unsupported architecture $(uname -m): Coracle supports amd64, arm64 and armv7" ;;
	esac
}

# Sets SOURCE, the URL or directory of the release (empty: no download), and VERSION (empty: any).
choose_release() {
	VERSION=${INSTALL_CORACLE_VERSION:-} SOURCE=${INSTALL_CORACLE_URL:-}
	VERSION=${VERSION#v}
	case $VERSION in
	*[!0-9A-Za-z.-]*) false ;;
	'' | [0-9]*.[0-9]*.[0-9]*) ;;
	*) false ;;
	esac || die "INSTALL_CORACLE_VERSION is '$INSTALL_CORACLE_VERSION', expected a version such as 0.2.0"
	if [ -n "${INSTALL_CORACLE_BINARY:-}" ]; then
		[ -z "$SOURCE" ] || die "INSTALL_CORACLE_URL is set, but the binary $INSTALL_CORACLE_BINARY is to be installed: unset one of them"
		[ -f "$INSTALL_CORACLE_BINARY" ] || die "INSTALL_CORACLE_BINARY is '$INSTALL_CORACLE_BINARY', expected the path of a Coracle binary"
	elif [ -z "$SOURCE" ] && ! uses_binary_in_place; then
		SOURCE=$RELEASE_URL VERSION=${VERSION:-$RELEASE_VERSION}
		# When the script is piped, HERE is merely the working directory.
		if [ -f "$0" ] && [ "$VERSION" = "${RELEASE_VERSION:-$VERSION}" ]; then
			if [ -f "$HERE/coracle-linux-$ARCH.sha256" ]; then
				SOURCE=$(CDPATH='' cd "$HERE" && pwd)
			elif ls "$HERE"/kubectl-linux-* >/dev/null 2>&1; then
				die "this bundle has no binary for $ARCH: use coracle-airgap-$ARCH.tar.gz"
			fi
		fi
	fi
	# Otherwise a mirror could choose among all versions that were ever signed.
	[ -n "${INSTALL_CORACLE_PUBLIC_KEY:-}" ] || VERSION=${VERSION:-$RELEASE_VERSION}
	while [ "${SOURCE#*\{version\}}" != "$SOURCE" ]; do
		VERSION=${VERSION:-$RELEASE_VERSION}
		[ -n "$VERSION" ] || die "INSTALL_CORACLE_URL contains {version}: also set INSTALL_CORACLE_VERSION"
		SOURCE=${SOURCE%%\{version\}*}$VERSION${SOURCE#*\{version\}}
	done
	if [ -n "${INSTALL_CORACLE_PUBLIC_KEY:-}" ]; then
		[ -n "$SOURCE" ] || die "INSTALL_CORACLE_PUBLIC_KEY applies only to downloads: also set INSTALL_CORACLE_URL"
		PUBLIC_KEY=$INSTALL_CORACLE_PUBLIC_KEY
	fi
}

# `coracle install` refuses this too, but only after a download or a build.
refuse_package() {
	[ -f "$PACKAGE_MARKER" ] || return 0
	[ -z "$BIN_DIR" ] || [ "$(readlink -f "$BIN_DIR")" = "$(readlink -f /usr/bin)" ] || return 0
	format=$(cat "$PACKAGE_MARKER")
	[ "$format" != image ] || die "/usr/bin/coracle belongs to this container's image: start a container from a newer image"
	die "/usr/bin/coracle belongs to the $format package coracle: upgrade it with the package manager and put settings in /etc/coracle/config.yaml, or remove the package first; nothing was installed"
}

is_writable() { mkdir -p "$1" 2>/dev/null && (: >"$1/coracle.download" && rm "$1/coracle.download") 2>/dev/null; } # folder

# Sets BIN_DIR and BIN.
choose_folder() {
	BIN_DIR=${INSTALL_CORACLE_BIN_DIR:-}
	if is "${INSTALL_CORACLE_AS_K3S:-}" || [ "$(readlink /etc/coracle)" = rancher/k3s ]; then
		BIN_DIR=${BIN_DIR:-${INSTALL_K3S_BIN_DIR:-}}
	fi
	refuse_package
	if [ -z "$BIN_DIR" ]; then
		BIN_DIR=/usr/local/bin
		if [ ! -e "$BIN_DIR/coracle" ]; then
			if [ -e /opt/bin/coracle ] || { ! uses_binary_in_place && ! is_writable "$BIN_DIR"; }; then BIN_DIR=/opt/bin; fi
		fi
	fi
	BIN=$BIN_DIR/coracle
}

try_fetch() { # url file
	case $1 in
	/*) cp "$1" "$2" ;;
	*) if have curl; then curl -fsSL --retry 3 -o "$2" "$1"; else wget -q -O "$2" "$1"; fi ;;
	esac
}

fetch() { # url file
	case $1 in /*) [ -f "$1" ] || die "there is no file $1; nothing was installed" ;; *) have curl || have wget ;; esac ||
		die "curl or wget is required for the download"
	try_fetch "$1" "$2" || die "download of $1 failed; nothing was installed"
}

fetch_packed() { # url file sum: the smallest form that the release has and this machine can unpack
	for form in xz:xz gz:gzip; do
		have "${form#*:}" || continue
		try_fetch "$1.${form%:*}" "$2.packed" 2>/dev/null || continue
		# Not verified yet, so it gets 1 GiB at most. The xz of busybox lacks the filter that the file for amd64 uses.
		"${form#*:}" -dc <"$2.packed" 2>/dev/null | head -c 1073741824 >"$2" || die "failed to write $2 (is the disk full?); nothing was installed"
		[ "$(sha256 "$2")" != "$3" ] || return 0
	done
	[ -e "$2" ] || fetch "$1" "$2"
}

released_sum() { printf '%s\n' "$RELEASE_SUMS" | sed -n "s/ $1\$//p"; } # name of a program

download() {
	name=coracle-linux-$ARCH url=${SOURCE%/}
	scratch
	want=$PIN
	[ -n "$want" ] || [ "$VERSION" != "$RELEASE_VERSION" ] || want=$(released_sum "$name")
	if [ -z "$want" ]; then
		fetch "$url/$name.sha256" "$TMP/sum"
		want=$(sed -n '1s/^\([0-9a-f]\{64\}\)\([[:space:]].*\)\{0,1\}$/\1/p' <"$TMP/sum")
		[ -n "$want" ] || die "$url/$name.sha256 does not hold a SHA-256 sum; nothing was installed"
	fi
	if [ -x "$BIN" ] && [ "$(sha256 "$BIN")" = "$want" ]; then
		check_signature "$BIN"
		return
	fi
	case $url in /*) say "unpacking $url/$name" ;; *) say "downloading $url/$name" ;; esac
	fetch_packed "$url/$name" "$TMP/coracle" "$want"
	got=$(sha256 "$TMP/coracle")
	if [ "$got" != "$want" ]; then
		[ "$want" != "$(released_sum "$name")" ] || want="$want of release $RELEASE_VERSION (for another release, set INSTALL_CORACLE_VERSION)"
		die "the download's SHA-256 is $got, expected $want; nothing was installed"
	fi
	check_signature "$TMP/coracle"
	stage "$TMP/coracle"
}

sha256() { sha256sum <"$1" | cut -d' ' -f1; }

check_pin() { # file that was not downloaded
	[ -z "$PIN" ] || [ "$(sha256 "$1")" = "$PIN" ] ||
		die "the SHA-256 of $1 is $(sha256 "$1"), but INSTALL_CORACLE_SHA256 is $PIN; nothing was installed"
}

check_signature() { # file: must be signed with the public key, if there is one
	[ -n "$PUBLIC_KEY" ] || return 0
	# A checksum in this script is as trustworthy as the key in it, and small systems lack openssl.
	if ! have openssl && [ -z "${INSTALL_CORACLE_PUBLIC_KEY:-}" ] && [ "$want" = "$(released_sum "$name")" ]; then return 0; fi
	have openssl || die "openssl is required to verify the signature: install it (apt-get install openssl, apk add openssl) and run this script again; nothing was installed"
	case $PUBLIC_KEY in
	*'BEGIN PUBLIC KEY'*) printf '%s\n' "$PUBLIC_KEY" ;;
	*) if [ -f "$PUBLIC_KEY" ]; then cat "$PUBLIC_KEY"; else
		printf '%s\n%s\n%s\n' '-----BEGIN PUBLIC KEY-----' "$(printf '%s' "$PUBLIC_KEY" | fold -w 64)" '-----END PUBLIC KEY-----'
	fi ;;
	esac >"$TMP/public"
	openssl pkey -pubin -in "$TMP/public" -noout 2>/dev/null ||
		die "the public key '$PUBLIC_KEY' is neither a file nor the text of a PEM public key; nothing was installed"
	fetch "$url/$name.sig" "$TMP/sig"
	openssl dgst -sha256 -verify "$TMP/public" -signature "$TMP/sig" "$1" >/dev/null 2>&1 ||
		die "$url/$name is not signed with the given public key; nothing was installed"
}

# The binary must run, and the folder for temporary files may be noexec. `coracle install` knows this name, and renames the file.
stage() { # file
	if [ -x "$BIN" ] && cmp -s "$1" "$BIN"; then return; fi
	is_writable "$BIN_DIR" || die "$BIN_DIR cannot be written: choose another directory with INSTALL_CORACLE_BIN_DIR; nothing was installed"
	STAGED=$BIN.download CANDIDATE=$BIN.download
	cp "$1" "$STAGED" || die "failed to copy the binary to $BIN_DIR (is the disk full?); nothing was installed"
	chmod 0755 "$STAGED"
}

# Passes on the kubectl of an air-gap bundle, if the source is one.
find_bundled_kubectl() {
	kubectl=$SOURCE/kubectl-linux-$ARCH
	case $SOURCE in /*) [ -f "$kubectl" ] || return 0 ;; *) return 0 ;; esac
	if [ "$want" = "$(released_sum "$name")" ]; then
		[ "$(sha256 "$kubectl")" = "$(released_sum "kubectl-linux-$ARCH")" ] ||
			die "$kubectl is not the kubectl of release $RELEASE_VERSION: its SHA-256 differs; nothing was installed"
	elif [ -n "$PUBLIC_KEY$PIN" ]; then
		say "warning: skipping $kubectl, which only the bundle's own install.sh can verify"
		return
	fi
	export INSTALL_CORACLE_KUBECTL="${INSTALL_CORACLE_KUBECTL:-$kubectl}"
}

version_of() { "$1" version -o json 2>/dev/null </dev/null | tr -d ' \n' | sed -n 's/.*"version":"\([^"]*\)".*/\1/p'; } # binary

# A valid signature does not identify the version: a server could offer an older release under this one's name.
check_version() {
	[ -n "${INSTALL_CORACLE_VERSION:-}" ] || return 0
	found=$(version_of "$CANDIDATE")
	[ "$found" = "$VERSION" ] || die "the binary has version ${found:-unknown}, but INSTALL_CORACLE_VERSION is $VERSION; nothing was installed"
}

built() { # prints the newest release binary of this checkout for this processor
	newest=
	for f in "$HERE"/target/release/coracle "$HERE/target/$(uname -m | sed 's/^armv.*/armv7/')"-unknown-linux-*/release/coracle; do
		[ -x "$f" ] || continue
		if [ -z "$newest" ] || [ -n "$(find "$f" -newer "$newest")" ]; then newest=$f; fi
	done
	[ -n "$newest" ] && printf '%s\n' "$newest"
}

# Cargo is not asked, because root may have none, or another one than the user who has built the binary.
is_built() {
	binary=$(built) || return 1
	set -- "$HERE"/Cargo.* "$HERE/.cargo" "$HERE/examples/web.yaml" "$HERE/src" "$HERE/raft" "$HERE/store" "$HERE/agent"
	# Tests are not part of the binary, so cargo would leave it older than they are.
	changed=$(find "$@" \( -name golden -o -name '*tests' -o -name '*tests.rs' \) -prune -o -type f -newer "$binary" -print 2>/dev/null | head -n1)
	[ -z "$changed" ] || say "$changed is newer than the built binary"
	[ -z "$changed" ]
}

# In a new machine's first minutes, cloud-init or unattended upgrades hold apt's locks. apt can wait for only one of the three.
apt_get() { # arguments
	apt_tries=0
	until apt_errors=$(LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get "$@" 2>&1 >/dev/null); do
		apt_lock=$(printf '%s\n' "$apt_errors" | sed -n 's/^E: Could not get lock //p' | head -n1)
		if [ -z "$apt_lock" ] || [ $((apt_tries += 1)) -gt 600 ]; then
			printf '%s\n' "$apt_errors" >&2
			return 1
		fi
		[ $((apt_tries % 20)) != 1 ] || printf 'waiting up to 30 minutes for the lock %s\n' "$apt_lock" >&2
		sleep 3
	done
	[ -z "$apt_errors" ] || printf '%s\n' "$apt_errors" >&2
}

install_packages() { # packages
	have apt-get || die "building requires $1: install the missing packages and run this script again"
	say "installing packages required for building: $1"
	apt_get update -qq || die "apt-get could not update its lists of packages"
	# shellcheck disable=SC2086
	apt_get install -y -qq --no-install-recommends $1 || die "apt-get could not install $1"
}

# Puts a cargo on PATH that can build the checkout, or fails with the command that installs one. The tests use this function too.
install_rust() { # checkout
	rust_needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$1/Cargo.toml") rust_found=
	PATH=$PATH:${HOME:-/root}/.cargo/bin
	# sudo hides the toolchains of its caller. They are run without rustup, which would leave files of root among them.
	rust_of_caller=$(getent passwd "${SUDO_USER:-}" | cut -d: -f6 || true)/.rustup
	# The patterns match the numbered toolchains and `stable`.
	for cargo in cargo "${RUSTUP_HOME:-${HOME:-/root}/.rustup}"/toolchains/[1s]*/bin/cargo "$rust_of_caller"/toolchains/[1s]*/bin/cargo; do
		rust_version=$(RUSTUP_AUTO_INSTALL=0 "$cargo" --version 2>/dev/null | cut -d' ' -f2 || true)
		if printf '%s\n' "$rust_needed" "$rust_version" | sort -cV 2>/dev/null; then
			[ "$cargo" = cargo ] || PATH=${cargo%/*}:$PATH
			return 0
		fi
		rust_found=${rust_found:-$rust_version}
	done
	rust_version=$(cat "$1/.ci/rust-version")
	# Debian has rustup since version 13. It conflicts with Debian's cargo, which must not be removed unasked.
	if ! command -v rustup >/dev/null && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
		apt_get update -qq || true
		apt_get install -y -qq --no-install-recommends --no-remove ca-certificates rustup || true
	fi
	rust_command="curl -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain $rust_version"
	if command -v rustup >/dev/null; then
		rust_command="rustup toolchain install $rust_version --no-self-update --profile minimal --component clippy,rustfmt"
		if $rust_command >&2 && cargo=$(rustup which --toolchain "$rust_version" cargo); then
			PATH=${cargo%/*}:$PATH
			return 0
		fi
	fi
	printf '%s\n' "the build needs Rust $rust_needed or later (found: ${rust_found:-none}); install it with:" "  $rust_command" >&2
	return 1
}

build() {
	# A dependency needs a correction for 32 bits, which only tests/cross/rustc applies.
	if [ "$ARCH" = armv7 ] || [ "$(getconf LONG_BIT 2>/dev/null)" = 32 ]; then
		die "Coracle cannot be built on a 32-bit system: install a release, or run 'tests/cross/build dist $ARCH' in a checkout on amd64, copy the binary to $BIN and run this script with INSTALL_CORACLE_SKIP_DOWNLOAD=true; nothing was installed"
	fi
	install_rust "$HERE" || die "nothing was installed"
	missing=
	have cc || missing="$missing gcc libc6-dev"
	have make || missing="$missing make"
	[ -n "$(find /usr/lib* -name libseccomp.a 2>/dev/null | head -n1)" ] || missing="$missing libseccomp-dev"
	[ -f /usr/include/linux/netlink.h ] || missing="$missing linux-libc-dev"
	[ -f /etc/ssl/certs/ca-certificates.crt ] || missing="$missing ca-certificates"
	[ -z "$missing" ] || install_packages "${missing# }"
	say "building the release binary (10 to 30 minutes on two cores, and 2.4 GiB of memory) with $(cargo --version)"
	(cd "$HERE" && cargo build --release --locked --package coracle) || die "the build failed"
	# If the newer files were no sources, cargo has left the binary as it was.
	touch -c "$(built)"
}

# Sets CANDIDATE, the binary that is to run.
get_binary() {
	CANDIDATE=$BIN
	if uses_binary_in_place; then
		[ -x "$BIN" ] || die "there is no binary at $BIN, but INSTALL_CORACLE_SKIP_DOWNLOAD or INSTALL_CORACLE_BIN_DIR_READ_ONLY is set"
		check_pin "$BIN"
	elif [ -n "${INSTALL_CORACLE_BINARY:-}" ]; then
		check_pin "$INSTALL_CORACLE_BINARY"
		stage "$INSTALL_CORACLE_BINARY"
	elif [ -n "$SOURCE" ]; then
		download
		find_bundled_kubectl
	elif in_checkout; then
		is_built || build
		check_pin "$(built)"
		stage "$(built)"
	else
		die "set INSTALL_CORACLE_URL to the URL of the directory containing coracle-linux-$ARCH, or run this script in a checkout"
	fi
	check_version
}

hand_over() { # arguments
	"$CANDIDATE" install --help >/dev/null 2>&1 </dev/null ||
		die "the binary does not run on this machine, or is too old to have 'coracle install': use the install.sh of its own release; nothing was installed"
	# The binary refuses to replace a newer one unless its version is named. A checkout's script installs whatever it is given.
	[ -n "$RELEASE_VERSION${INSTALL_CORACLE_BINARY:-}" ] || INSTALL_CORACLE_VERSION=$(version_of "$CANDIDATE")
	export INSTALL_CORACLE_VERSION INSTALL_CORACLE_BIN_DIR="$BIN_DIR"
	unset INSTALL_CORACLE_URL INSTALL_CORACLE_PUBLIC_KEY
	# When the script is piped, it is on standard input.
	if [ "${1:-}" != recover ]; then
		"$CANDIDATE" install "$@" </dev/null
	elif [ -f "$0" ]; then
		"$CANDIDATE" "$@"
	elif (: </dev/tty) 2>/dev/null; then
		# It prompts for the passphrase.
		"$CANDIDATE" "$@" </dev/tty
	else
		"$CANDIDATE" "$@" </dev/null
	fi
}

main() {
	for arg; do
		[ "$arg" = -h ] || [ "$arg" = --help ] || continue
		[ -f "$0" ] || die "--help is not available when the script is piped; read the comment at the top of the script"
		sed -n '2,/^set -eu/{/^set -eu/d;s/^# \{0,1\}//p;}' "$0"
		exit 0
	done
	check_machine
	choose_release
	choose_folder
	get_binary
	hand_over "$@"
}

main "$@"

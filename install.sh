#!/bin/sh
# Installs Coracle and starts it.
#
# From a release, whose copy of this script contains its URL and its public key:
#   curl -sfL URL/install.sh | sudo sh -
# In an unpacked air-gap bundle, or in a checkout, where the binary is built if it is missing or outdated:
#   sudo ./install.sh                 install and start a server
#   sudo ./install.sh --quickstart    also deploy an example (examples/web.yaml), with an Ingress on port 80
# To join a cluster, also set CORACLE_URL=https://SERVER:6443 and CORACLE_TOKEN. End with `sh -s - server` to join as a server.
#
# The first argument may be `server` or `agent` (default: server, or agent if CORACLE_URL is set). Arguments that are not listed here
# are passed to that command. The script checks the settings and the machine first, and exits with 0 only when the node is Ready.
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
#   INSTALL_CORACLE_BINARY            file to install instead of a download or a build; `coracle install` sets it to itself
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
#   INSTALL_CORACLE_AS_K3S            true: read K3S_* and INSTALL_K3S_*, and use k3s's directories, command and service name
#   CORACLE_*                         server or agent settings (CORACLE_DATA_DIR, CORACLE_NODE_NAME, ...), saved for the service
#   HTTP_PROXY, HTTPS_PROXY, NO_PROXY proxy settings, saved for the service, as is ALL_PROXY; also with the prefix CONTAINERD_
#   AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN, AWS_PROFILE, AWS_SHARED_CREDENTIALS_FILE and
#   AWS_EC2_METADATA_SERVICE_ENDPOINT credentials for snapshots in S3, saved for the service of a server
# Tokens, S3 secret keys and the URLs of alerts and heartbeats, whether given as variables or as arguments, are stored in files that only root can read.
set -eu

# .ci/release fills in these five. RELEASE_SUMS has a line "SHA-256 NAME" for each program of the release.
RELEASE_VERSION=
RELEASE_URL=
RELEASE_SUMS=
PUBLIC_KEY=
EXAMPLE=

# Packages and the OCI image write their format into this file.
PACKAGE_MARKER=/usr/lib/coracle/packaged
BIN_DIR=${INSTALL_CORACLE_BIN_DIR:-/usr/local/bin}
SYSTEMD_DIR=${INSTALL_CORACLE_SYSTEMD_DIR:-/etc/systemd/system}
# The binary's `show-config` replaces these three with what arguments and configuration file set.
DATA_DIR=${CORACLE_DATA_DIR:-/var/lib/coracle}
KUBECONFIG_FILE=${CORACLE_KUBECONFIG_OUTPUT:-/etc/coracle/coracle.yaml}
PORT=${CORACLE_HTTPS_LISTEN_PORT:-6443}
HERE=$(dirname "$0")
WAIT_TIMEOUT=${INSTALL_CORACLE_TIMEOUT:-300}
TMP=
STAGED=
KUBECTL=
NEW_LINKS=

say() { printf '%s\n' "$*"; }
die() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }
is() { [ "$1" = true ] || [ "$1" = 1 ]; }
have() { command -v "$1" >/dev/null 2>&1; }
cleanup() {
	[ -z "$TMP" ] || rm -rf "$TMP"
	[ -z "$STAGED" ] || rm -f "$STAGED"
	for link in $NEW_LINKS; do rm -f "$link"; done
}
trap cleanup EXIT
trap 'exit 130' INT TERM

scratch() { [ -n "$TMP" ] || TMP=$(mktemp -d); }
in_checkout() { [ -f "$HERE/Cargo.toml" ] && grep -q '^name = "coracle"' "$HERE/Cargo.toml"; }
on_systemd() { ! is "${INSTALL_CORACLE_SKIP_SYSTEMD:-}" && [ -d /run/systemd/system ] && have systemctl; }
on_openrc() { ! is "${INSTALL_CORACLE_SKIP_SYSTEMD:-}" && ! on_systemd && [ -d /run/openrc ] && have rc-service; }
will_start() { ! is "${INSTALL_CORACLE_SKIP_START:-}" && ! is "${INSTALL_CORACLE_SKIP_ENABLE:-}"; }
uses_binary_in_place() { is "${INSTALL_CORACLE_SKIP_DOWNLOAD:-}" || is "${INSTALL_CORACLE_BIN_DIR_READ_ONLY:-}"; }
# Binaries of older releases lack some commands.
has_command() { "$1" "$2" --help >/dev/null 2>&1; } # binary command
# Arguments as one line that `eval` reads back as the same arguments.
quote() { for arg; do printf "'%s' " "$(printf '%s' "$arg" | sed "s/'/'\\\\''/g")"; done; }
# The same for systemd, which expands %, $ and backslashes also in quotes.
quote_for_systemd() { for arg; do quote "$(printf '%s' "$arg" | sed 's/\\/\\\\/g; s/%/%%/g; s/\$/$$/g')"; done; }
# A line break would end the line of a service's file, and the rest would be a directive.
one_line() { # what, value
	[ "$(printf '%s' "$2" | tr -d '\n\r')x" = "${2}x" ] || die "$1 holds a line break; the value must be a single line"
}
# Splits a text at blanks and line breaks outside of quotes, and prints the words as `quote` does. Nothing is run or expanded.
split_words() { # what, text, and `escapes` if a backslash quotes the next character
	text="$2 " word='' begun='' open=''
	while [ -n "$text" ]; do
		c=${text%"${text#?}"} text=${text#?}
		if [ -n "${3:-}" ] && [ "$c" = "\\" ] && [ "$open" != "'" ]; then
			word=$word${text%"${text#?}"} text=${text#?} begun=true
			continue
		fi
		case $open$c in
		\'\' | \"\") open= ;;
		\' | \") open=$c begun=true ;;
		[[:space:]])
			# A backslash of its own continues the line.
			[ -z "$begun" ] || [ "$word${3:-}" = "\\" ] || quote "$word"
			word='' begun=''
			;;
		*) word=$word$c begun=true ;;
		esac
	done
	[ -z "$open" ] || die "$1 has a quote ($open) that is not closed"
}

check_machine() {
	[ "$(id -u)" = 0 ] || die "root privileges are required: run this script with sudo"
	case $WAIT_TIMEOUT in '' | *[!0-9]*) die "INSTALL_CORACLE_TIMEOUT is '$WAIT_TIMEOUT', expected a number of seconds" ;; esac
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

# A second installation would hide the package's binary and services, and its updates would no longer take effect.
refuse_package() {
	[ -f "$PACKAGE_MARKER" ] || return 0
	[ -z "${INSTALL_CORACLE_BIN_DIR:-}" ] || [ "$(readlink -f "$BIN_DIR")" = "$(readlink -f /usr/bin)" ] || return 0
	format=$(cat "$PACKAGE_MARKER")
	[ "$format" != image ] || die "/usr/bin/coracle belongs to this container's image: start a container from a newer image"
	die "/usr/bin/coracle belongs to the $format package coracle: upgrade it with the package manager and put settings in /etc/coracle/config.yaml, or remove the package first; nothing was installed"
}

is_writable() { (mkdir -p "$1" && : >"$1/coracle.new" && rm "$1/coracle.new") 2>/dev/null; } # folder

# Sets BIN_DIR and BIN.
choose_folder() {
	if [ -z "${INSTALL_CORACLE_BIN_DIR:-}" ] && [ ! -e "$BIN_DIR/coracle" ]; then
		if [ -e /opt/bin/coracle ] || { ! uses_binary_in_place && ! is_writable "$BIN_DIR"; }; then BIN_DIR=/opt/bin; fi
	fi
	BIN=$BIN_DIR/coracle
	if on_systemd || on_openrc; then
		case $BIN_DIR in
		[!/]* | *[!A-Za-z0-9/._+@:-]*) die "INSTALL_CORACLE_BIN_DIR is '$BIN_DIR': a service requires an absolute path that contains only letters, digits and /._+@:-" ;;
		esac
	fi
}

has_service() { [ -f "$SYSTEMD_DIR/$1.service" ] || { on_openrc && [ -f "/etc/init.d/$1" ]; }; }

# What to run: sets COMMAND, ARGS (quoted), SERVICE, and CHOSEN_COMMAND if this run names one.
choose() {
	case ${1:-} in
	server | agent)
		CHOSEN_COMMAND=$1
		shift
		;;
	-* | '') CHOSEN_COMMAND=${CORACLE_URL:+agent} ;;
	*) die "unknown command $1: expected server or agent" ;;
	esac
	COMMAND=${CHOSEN_COMMAND:-server}
	if [ -z "$CHOSEN_COMMAND${INSTALL_CORACLE_NAME:-}" ] && has_service coracle-agent; then COMMAND=agent; fi
	ARGS=$(quote "$@")
	if [ -n "${CORACLE_URL:-}" ]; then
		case $CORACLE_URL in
		https://?*) ;;
		*) die "CORACLE_URL is $CORACLE_URL, expected https://SERVER:6443" ;;
		esac
	fi
	if [ "$COMMAND" = agent ]; then other=coracle SERVICE=coracle-agent; else other=coracle-agent SERVICE=coracle; fi
	if [ -n "${INSTALL_CORACLE_NAME:-}" ]; then
		case $INSTALL_CORACLE_NAME in
		pods | *-pods | *[!A-Za-z0-9._-]*) die "INSTALL_CORACLE_NAME is '$INSTALL_CORACLE_NAME': use only letters, digits and ._-; the name must not be pods or end in -pods" ;;
		esac
		SERVICE=coracle-$INSTALL_CORACLE_NAME
	elif has_service "$other"; then
		die "the service $other is already installed: to upgrade it, leave out the command and CORACLE_URL; to change the machine's role, run 'coracle uninstall' first"
	fi
	UNIT=$SYSTEMD_DIR/$SERVICE.service
	ENV_FILE=$UNIT.env
	ALIAS=k3s${SERVICE#coracle}.service
}

# --- in the place of k3s -----------------------------------------------------------------------------------------------

is_linked() { [ "$(readlink "$1/coracle")" = rancher/k3s ]; } # /etc or /var/lib
# An upgrade keeps the choice.
as_k3s() { is "${INSTALL_CORACLE_AS_K3S:-}" || { is_linked /etc && is_linked /var/lib; }; }

refuse_k3s() { # its files
	for trace; do
		[ ! -e "$trace" ] || die "k3s is installed here ($trace): INSTALL_CORACLE_AS_K3S needs a machine without it, and 'coracle migrate' moves its cluster; nothing was installed"
	done
}

# A second node cannot run beside that of k3s.
point_to_migration() {
	on_systemd && will_start && ! as_k3s && ! is "$(shown disable-agent)" && [ ! -f "$UNIT" ] || return 0
	for file in "$SYSTEMD_DIR"/k3s*.service /usr/lib/systemd/system/k3s*.service; do
		if [ ! -f "$file" ] || grep -q '^Type=oneshot' "$file"; then continue; fi
		# An agent whose servers have moved never finishes its start.
		case $(systemctl is-active "${file##*/}") in active | activating) ;; *) continue ;; esac
		place
		place_kubectl
		die "k3s runs on this machine, so Coracle was not started. To move its cluster to Coracle, run on one of its servers:
  sudo $BIN migrate --check
  sudo $BIN migrate"
	done
}

# Those that choose a release of k3s have no counterpart.
adopt_k3s_variables() {
	pattern='K3S_[A-Z0-9_]+|INSTALL_K3S_(EXEC|NAME|BIN_DIR|SYSTEMD_DIR|SKIP_ENABLE|SKIP_START|FORCE_RESTART)'
	for theirs in $(env | sed -En "s/^($pattern)=.+/\1/p"); do
		ours=${theirs%%K3S_*}CORACLE_${theirs#*K3S_}
		if as_k3s; then
			eval "export $ours=\"\${$ours:-\${$theirs:-}}\""
			unset "$theirs"
		else
			say "warning: $theirs is ignored: set $ours, or INSTALL_CORACLE_AS_K3S=true"
		fi
	done
	BIN_DIR=${INSTALL_CORACLE_BIN_DIR:-$BIN_DIR} SYSTEMD_DIR=${INSTALL_CORACLE_SYSTEMD_DIR:-$SYSTEMD_DIR}
}

# Provisioning scripts fill these directories before and after the installation.
link_k3s_directories() {
	refuse_k3s /var/lib/rancher/k3s/server/cred /var/lib/rancher/k3s/agent/client-ca.crt
	# It may have another data directory, or not have started yet.
	for program in "$BIN_DIR/k3s" "$(command -v k3s || true)"; do
		[ "$(readlink "$program")" = coracle ] || refuse_k3s "$program"
	done
	for root in /etc /var/lib; do
		! is_linked $root || continue
		if [ -e $root/coracle ] || [ -L $root/coracle ]; then
			die "$root/coracle exists: INSTALL_CORACLE_AS_K3S needs a new installation; nothing was installed"
		fi
		mkdir -p $root/rancher/k3s
		NEW_LINKS="$NEW_LINKS $root/coracle"
		ln -s rancher/k3s $root/coracle
	done
}

# Continues the section [Install] of the unit. systemd does not follow a link to find the mounts.
k3s_unit_text() {
	cat <<-UNIT
	Alias=$ALIAS

	[Unit]
	RequiresMountsFor=/var/lib/rancher/k3s

	[Service]
	EnvironmentFile=-$SYSTEMD_DIR/$ALIAS.env
	UNIT
}

prepare_k3s_environment() {
	file=$SYSTEMD_DIR/$ALIAS.env
	if as_k3s && on_systemd; then
		# Playbooks add lines to it, such as the token, and fail if it is missing.
		mkdir -p "$SYSTEMD_DIR"
		(umask 077 && : >>"$file")
	elif [ -s "$file" ]; then
		say "warning: $file is ignored: it needs systemd and INSTALL_CORACLE_AS_K3S=true"
	fi
}

link_k3s_names() {
	[ "$COMMAND" = agent ] || [ "$KUBECONFIG_FILE" = /etc/rancher/k3s/k3s.yaml ] || ln -sf "${KUBECONFIG_FILE#/etc/coracle/}" /etc/rancher/k3s/k3s.yaml
	! is "${INSTALL_CORACLE_BIN_DIR_READ_ONLY:-}" || return 0
	for name in k3s kubectl; do
		have $name || [ -e "$BIN_DIR/$name" ] || ln -sf coracle "$BIN_DIR/$name"
	done
}

# --- the settings of earlier runs --------------------------------------------------------------------------------------

# Prints one name for all spellings of a setting: its flag, its letter, its name in k3s and its variable.
key_of() {
	printf '%s\n' "${1%%=*}" | tr 'A-Z_' 'a-z-' | sed -E '
		s/^-([cdlo])[^a-z].*/\1/; s/^-+//; s/^coracle-log$/log-filter/; s/^coracle-//
		s/^(c|config-file)$/config/; s/^d$/data-dir/; s/^i$/node-ip/; s/^l$/log/; s/^(s|url)$/server/; s/^v+$/verbose/
		s/^(o|kubeconfig-output)$/write-kubeconfig/; s/^kubeconfig-/write-&/; s/^etcd-snapshot/snapshot/; s/^etcd-s3/snapshot-s3/
		s/^(t|cluster-secret|token-file)$/token/; s/^agent-token-file$/agent-token/'
}

# Prints a line for each flag: its key, and its quoted words. Each flag of a component has a key such as kubelet-arg:max-pods.
flag_lines() { # arguments
	while [ $# -gt 0 ]; do
		key=$(key_of "$1") words=$(quote "$1") value=${1#*=}
		case $1 in *-arg) [ $# = 1 ] || { shift && words=$words$(quote "$1") value=$1; } ;; esac
		shift
		while [ $# -gt 0 ]; do
			case $1 in -[!0-9]*) break ;; esac
			words=$words$(quote "$1")
			shift
		done
		case $key in *-arg) key=$key:$(printf '%s' "$value" | sed 's/^-*//; s/[+= ].*//') ;; esac
		printf '%s %s\n' "$(printf '%s' "$key" | tr -c 'a-z0-9:' -)" "$words"
	done
}
words_of() { printf '%s\n' "$2" | sed -n "s/^$1 //p" | tr -d '\n'; } # pattern of keys, lines of flags
is_among() { case " $2 " in *" $1 "*) true ;; *) false ;; esac; }     # word, words

# Without a service manager the settings are in the data directory, which this run may not name. Prints their file.
find_start_file() {
	eval "set -- $(words_of data-dir "$GIVEN_FLAGS")"
	folder=${CORACLE_DATA_DIR:-}
	for word; do folder=${word#-*=} folder=${folder#-d}; done
	[ -n "$folder" ] || folder=$(eval "show_config $ARGS" 2>/dev/null | sed -n '\|^data-dir=/var/lib/coracle$|d; s/^data-dir=//p')
	[ -n "$folder" ] || [ ! -f "$START_LINK" ] || folder=$(dirname "$(dirname "$(readlink "$START_LINK")")")
	for role in "$COMMAND" "${CHOSEN_COMMAND:-agent}"; do
		file=${folder:-$DATA_DIR}/$role/start
		if [ -f "$file" ]; then say "$file" && return; fi
	done
}

# The role is required, because an agent whose command is not understood must not become a server.
refuse_saved_command() { # problem
	if is "$RESET" && [ -n "${CHOSEN_COMMAND:-}" ]; then return; fi
	die "the service's command $1, so its settings cannot be kept: edit $file, or give 'server' or 'agent', --reset-settings and all flags; nothing was installed"
}

# Sets SAVED_ARGS (quoted, with the command) and SAVED_VARIABLES. The files may have been edited, so nothing in them is run.
read_saved() {
	line='' SAVED_VARIABLES=''
	if on_systemd; then
		file=$UNIT
		[ ! -f "$file" ] || line=$(sed -e ':a' -e '/\\$/{N;s/\\\n/ /;ba' -e '}' "$file" | sed -n 's/^ExecStart=[^ ]* //p')
		case $(printf '%s' "$line" | sed 's/\$\$//g') in *\$*) refuse_saved_command "uses a variable" ;; esac
		line=$(printf '%s' "$line" | sed 's/%%/%/g; s/\$\$/$/g; s/\\\\/\\/g')
		[ ! -f "$ENV_FILE" ] || SAVED_VARIABLES=$(cat "$ENV_FILE")
	elif on_openrc; then
		file=/etc/init.d/$SERVICE
		[ ! -f "$file" ] || line=$(split_words "$file" "$(sed -n 's/^command_args=//p' "$file")" escapes)
		line=$(eval "printf '%s ' $line")
		[ ! -f "/etc/conf.d/$SERVICE" ] || SAVED_VARIABLES=$(cat "/etc/conf.d/$SERVICE")
	else
		file=$(find_start_file)
		[ -z "$file" ] || line="$(basename "${file%/start}") $(head -n1 "$file")" SAVED_VARIABLES=$(sed 1d "$file")
	fi
	SAVED_ARGS=$(split_words "$file" "$line" escapes)
}

# Prints what happens to a saved setting: replace, remove or keep.
fate_of() { # key
	if is_among "$1" "$GIVEN_KEYS" || is_among "${1%%:*}" "$GIVEN_KEYS"; then
		say replace
	elif is_among "$1" "$UNSET" || is_among "${1%%:*}" "$UNSET cluster-reset cluster-reset-restore-path"; then
		say remove
	# Without these the service would lose its cluster.
	elif is "$RESET" && ! is_among "$1" "data-dir config server token agent-token"; then
		say remove
	else
		say keep
	fi
}

# Values are not printed, because they may be secret.
report_fate() { # fate, name
	case $1 in
	keep) is_among "$2" "$KEPT" || KEPT="$KEPT $2" ;;
	replace) say "replacing the earlier setting $2" ;;
	remove) say "removing the earlier setting $2" ;;
	esac
}

# Sets ARGS. A flag keeps its position, so that repeating it restarts nothing.
merge_flags() { # lines of the saved flags
	merged='' placed='' keeps_any=false
	while read -r key words; do
		[ -n "$key" ] || continue
		SAVED_KEYS="$SAVED_KEYS $key ${key%%:*}" fate=$(fate_of "$key") label=--$key
		# The token's file may have moved with the data directory, or have been deleted after the join. read_config finds it.
		case $key:$words in "token:'--token-file' "*"/join-token'") eval "[ -s ${words#* } ]" || continue ;; esac
		if [ "$fate" = keep ]; then
			merged="$merged$words " keeps_any=true
		elif [ "$fate" = replace ]; then
			! is_among "$key" "$placed" || continue
			merged=$merged$(words_of "$key" "$GIVEN_FLAGS") placed="$placed $key"
			[ "$(words_of "$key" "$GIVEN_FLAGS")" != "$(words_of "$key" "$1")" ] || continue
			case $key in
			data-dir | disable | node-label | node-taint | tls-san) label=$(words_of "$key" "$1") ;;
			token | agent-token) continue ;;
			esac
		fi
		report_fate "$fate" "${label% }"
	done <<-FLAGS
	$1
	FLAGS
	is "$keeps_any" || return 0
	while read -r key words; do
		[ -z "$words" ] || is_among "$key" "$placed" || merged="$merged$words "
	done <<-FLAGS
	$GIVEN_FLAGS
	FLAGS
	ARGS=$merged
}

# Exports the saved variables that stay. Those that were added by hand, such as PATH, are not for this script: it only copies them.
merge_variables() {
	while read -r line; do
		line=${line#export }
		variable=${line%%=*}
		case $variable in "$line" | '' | [0-9]* | *[!A-Za-z0-9_]*) continue ;; esac
		value=${line#*=}
		case $value in [\"\']*)
			until words=$(split_words "$variable" "${line#*=}" escapes 2>/dev/null); do
				IFS= read -r more || die "the saved variable $variable has a quote that is not closed; nothing was installed"
				line=$(printf '%s\n%s.' "$line" "$more")
				line=${line%.}
			done
			value=$(eval "printf %s $words")
			;;
		esac
		key=$(key_of "$variable")
		SAVED_KEYS="$SAVED_KEYS $key" fate=$(fate_of "$key")
		if [ "$fate" = keep ]; then
			case $variable in CORACLE_* | AWS_* | *_PROXY | *_proxy) export "$variable=$value" ;; esac
			settings | grep -q "^$variable=" || ADDED_VARIABLES=$(printf '%s\n%s' "${ADDED_VARIABLES:-}" "$line")
		elif [ "$(printenv "$variable")" = "$value" ]; then
			continue
		fi
		report_fate "$fate" "$variable"
	done <<-VARIABLES
	$SAVED_VARIABLES
	VARIABLES
}

# Adds the settings of the installed service that this run neither replaces nor removes.
# shellcheck disable=SC2120 # `eval` sets the arguments.
keep_earlier_settings() {
	START_LINK=$BIN_DIR/.coracle${INSTALL_CORACLE_NAME:+-$INSTALL_CORACLE_NAME}.start
	GIVEN_FLAGS=$(eval "flag_lines $ARGS") GIVEN_URL=${CORACLE_URL:-} KEPT='' SAVED_KEYS=''
	GIVEN_KEYS="${TOKEN:+token} ${AGENT_TOKEN:+agent-token} $(printf '%s\n' "$GIVEN_FLAGS" | cut -d' ' -f1 | tr '\n' ' ')"
	# An empty variable is not set, except where that has a meaning (MAY_BE_EMPTY in src/machine/configuration/value.rs).
	for variable in $(settings | sed -En 's/(_DISABLE|_HARD|_RESERVED|_POOL|_CRON)=""$/\1=x/; /=""$/d; s/=.*//p'); do
		GIVEN_KEYS="$GIVEN_KEYS $(key_of "$variable")"
	done
	for key in $UNSET; do
		! is_among "$key" "$GIVEN_KEYS" || die "--unset $key: an argument or a variable of this run also sets it; nothing was installed"
	done
	read_saved
	eval "set -- $SAVED_ARGS"
	case ${1:-} in
	server | agent) COMMAND=${CHOSEN_COMMAND:-$1} && shift ;;
	?*) refuse_saved_command "does not start with 'coracle server' or 'coracle agent'" ;;
	esac
	merge_flags "$(flag_lines "$@")"
	merge_variables
	for key in $UNSET; do
		is_among "$key" "$SAVED_KEYS" || say "warning: --unset $key: the service has no such setting"
	done
	[ -z "$KEPT" ] || say "keeping the earlier settings$KEPT (to remove one, add --unset NAME)"
	# Earlier versions of this script saved secrets among them.
	eval "read_arguments $ARGS"
	DATA_DIR=${CORACLE_DATA_DIR:-$DATA_DIR}
}

# --- settings and machine ----------------------------------------------------------------------------------------------

# Who only installs may prepare an image for another machine, or write the configuration later.
refuse() {
	! will_start || die "$1; nothing was installed"
	say "warning: $1"
}

# shellcheck disable=SC2030 # Only this one command gets the tokens.
show_config() ( # arguments
	[ -z "$TOKEN" ] || export CORACLE_TOKEN="$TOKEN"
	[ -z "$AGENT_TOKEN" ] || export CORACLE_AGENT_TOKEN="$AGENT_TOKEN"
	"$CANDIDATE" show-config "$COMMAND" "$@" </dev/null
)
shown() { printf '%s\n' "$CONFIG" | sed -n "s/^$1=//p" | head -n1 | grep . || printf '%s\n' "${2:-}"; } # key, default

# Has the new binary read arguments, environment and configuration file, as its service will.
read_config() {
	CONFIG=
	if has_command "$CANDIDATE" show-config; then
		CONFIG=$(eval "show_config $ARGS") || refuse "the settings are invalid (see the errors above)"
	fi
	printf '%s\n' "$CONFIG" | sed -n 's/^unsupported=/warning: ignoring /p; s/^doubtful=/warning: /p'
	DATA_DIR=$(shown data-dir "$DATA_DIR")
	KUBECONFIG_FILE=$(shown write-kubeconfig "$KUBECONFIG_FILE")
	PORT=$(shown https-listen-port "$PORT")
	one_line "the data directory" "$DATA_DIR"
	case $DATA_DIR in /*) ;; *) if on_systemd || on_openrc; then die "the data directory is '$DATA_DIR': a service requires an absolute path"; fi ;; esac
	TOKEN_FILE=$DATA_DIR/join-token
	AGENT_TOKEN_FILE=$DATA_DIR/agent-join-token
	PID_FILE=$DATA_DIR/server/coracle.pid
	LOG=$DATA_DIR/$COMMAND/coracle.log
	has_token=$(shown has-token "${HAS_TOKEN_FILE:+true}")
	if [ -n "${CORACLE_URL:-}" ]; then
		# A machine that joined in an earlier run needs no token.
		[ -z "$GIVEN_URL" ] || [ -n "$TOKEN" ] || is "$has_token" || [ -s "$TOKEN_FILE" ] ||
			die "CORACLE_URL is set but neither CORACLE_TOKEN nor CORACLE_TOKEN_FILE is: the token is in $DATA_DIR/server/token on any server"
	elif [ "$COMMAND" = agent ] && [ -z "$(shown server)" ]; then
		case " $ARGS" in
		*" '--server"* | *" '-s'"*) ;;
		*) refuse "an agent needs a server to join: set CORACLE_URL=https://SERVER:6443 and CORACLE_TOKEN" ;;
		esac
	fi
	# The file that an earlier run wrote does for an upgrade.
	if [ -n "$TOKEN" ] || { ! is "$has_token" && [ -s "$TOKEN_FILE" ] && ! is_among token "$UNSET"; }; then
		ARGS="$ARGS$(quote --token-file "$TOKEN_FILE")"
	fi
	[ -z "$AGENT_TOKEN" ] || ARGS="$ARGS$(quote --agent-token-file "$AGENT_TOKEN_FILE")"
}

try_machine() {
	! is "$(shown disable-agent)" || return 0
	# Alpine mounts no cgroups by default.
	if on_openrc && will_start; then rc-service --ifexists --ifstopped cgroups start >/dev/null 2>&1 || true; fi
	if tried=$(CORACLE_DATA_DIR=$DATA_DIR "$CANDIDATE" check-config 2>&1 </dev/null); then
		# A running node reports these itself.
		will_start || printf '%s\n' "$tried" | grep '^lacking  cgroup' || true
	else
		printf '%s\n' "$tried" | grep -v -e '^ok ' -e '^lacking ' -e '^[0-9]* missing' >&2 || true
		refuse "this machine cannot run a node (see the errors above)"
	fi
}

# --- the binary --------------------------------------------------------------------------------------------------------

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
		say "$BIN is up to date"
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

stage() { # file: beside its place, since the folder for temporary files may be noexec
	if [ -x "$BIN" ] && cmp -s "$1" "$BIN"; then
		say "$BIN is up to date"
		return
	fi
	is_writable "$BIN_DIR" || die "$BIN_DIR cannot be written: choose another directory with INSTALL_CORACLE_BIN_DIR; nothing was installed"
	STAGED=$BIN.new CANDIDATE=$BIN.new
	cp "$1" "$STAGED" || die "failed to copy the binary to $BIN_DIR (is the disk full?); nothing was installed"
	chmod 0755 "$STAGED"
}

place() { # by rename, so that a running binary is never half written
	[ -n "$STAGED" ] || return 0
	mv -f "$STAGED" "$BIN"
	STAGED='' CHANGED=true
	say "installed $BIN"
}

# Sets KUBECTL to the kubectl of an air-gap bundle, if the source is one.
find_bundled_kubectl() {
	case $SOURCE in /*) [ -f "$SOURCE/kubectl-linux-$ARCH" ] || return 0 ;; *) return 0 ;; esac
	KUBECTL=$SOURCE/kubectl-linux-$ARCH
	if [ "$want" = "$(released_sum "$name")" ]; then
		[ "$(sha256 "$KUBECTL")" = "$(released_sum "kubectl-linux-$ARCH")" ] ||
			die "$KUBECTL is not the kubectl of release $RELEASE_VERSION: its SHA-256 differs; nothing was installed"
	elif [ -n "$PUBLIC_KEY$PIN" ]; then
		say "warning: skipping $KUBECTL, which only the bundle's own install.sh can verify"
		KUBECTL=
	fi
}

place_kubectl() {
	[ -n "$KUBECTL" ] && ! cmp -s "$KUBECTL" "$DATA_DIR/bin/kubectl" || return 0
	(umask 077 && mkdir -p "$DATA_DIR")
	mkdir -p "$DATA_DIR/bin"
	STAGED=$DATA_DIR/bin/kubectl.new
	cp "$KUBECTL" "$STAGED" || die "failed to copy kubectl to $DATA_DIR/bin (is the disk full?)"
	chmod 0755 "$STAGED"
	mv -f "$STAGED" "$DATA_DIR/bin/kubectl"
	STAGED=
	say "installed $DATA_DIR/bin/kubectl"
}

version_of() { "$1" version -o json 2>/dev/null </dev/null | tr -d ' \n' | sed -n 's/.*"version":"\([^"]*\)".*/\1/p'; } # binary
is_newer() { # version, than version; a pre-release precedes its release
	printf '%s\n' "$1" "$2" | awk -F '[.-]' '
		{ key[NR] = sprintf("v%09d%09d%09d%s%09d", $1, $2, $3, (NF > 3 ? $4 : "z"), $5) }
		END { exit !(key[1] > key[2]) }'
}

# After `coracle upgrade`, repeating the command of the installation must not bring the old binary back.
refuse_downgrade() {
	[ -n "$RELEASE_VERSION${INSTALL_CORACLE_BINARY:-}" ] && [ -z "${INSTALL_CORACLE_VERSION:-}" ] && [ -n "$STAGED" ] && [ -x "$BIN" ] || return 0
	installed=$(version_of "$BIN") offered=$(version_of "$CANDIDATE")
	is_newer "$installed" "$offered" || return 0
	die "$BIN has version $installed, which is newer than $offered: set INSTALL_CORACLE_SKIP_DOWNLOAD=true to keep it, or INSTALL_CORACLE_VERSION=$offered to go back; nothing was installed"
}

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
	set -- "$HERE"/Cargo.* "$HERE/.cargo" "$HERE/install.sh" "$HERE/src" "$HERE/raft" "$HERE/store" "$HERE/agent"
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

install_packages() { # what for, packages
	have apt-get || die "$1 requires $2: install the missing packages and run this script again"
	say "installing packages required for $1: $2"
	apt_get update -qq || die "apt-get could not update its lists of packages"
	# shellcheck disable=SC2086
	apt_get install -y -qq --no-install-recommends $2 || die "apt-get could not install $2"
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
	[ -z "$missing" ] || install_packages building "${missing# }"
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
	refuse_downgrade
}

# --- the service -------------------------------------------------------------------------------------------------------

write_if_changed() { # file mode: takes the content from standard input, which is no pipe: a subshell would forget CHANGED
	new=$(cat; printf x)
	new=${new%x}
	if [ -f "$1" ] && [ "$(cat "$1"; printf x)" = "${new}x" ]; then return; fi
	mkdir -p "$(dirname "$1")"
	(umask 077 && rm -f "$1.new" && printf '%s' "$new" >"$1.new")
	chmod "$2" "$1.new"
	mv -f "$1.new" "$1"
	CHANGED=true
}

# Those that snapshots in S3 read (src/operations/backup/offsite/options.rs).
aws_variables() {
	[ "$COMMAND" = server ] || return 0
	env | grep -E '^AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN|PROFILE|SHARED_CREDENTIALS_FILE|EC2_METADATA_SERVICE_ENDPOINT)=.' || true
}

# As systemd's EnvironmentFile and a shell read them.
settings() {
	{
		aws_variables
		env | grep -E '^(CORACLE_[A-Z0-9_]+|(CONTAINERD_)?((NO|HTTP|HTTPS|ALL)_PROXY|(no|http|https|all)_proxy))=' || true
	} | sort | sed 's/[\\"`$]/\\&/g; s/=/="/; s/$/"/'
	[ -z "${ADDED_VARIABLES:-}" ] || printf '%s\n' "${ADDED_VARIABLES#?}"
}

# An agent exchanges the server token for the agent token (src/process/node/saved_token.rs), which a repeated run must not undo.
is_token_replaced() {
	[ "$COMMAND" = agent ] && [ -s "$TOKEN_FILE" ] &&
		[ "$(cat "$DATA_DIR/agent/replaced-token.sha256" 2>/dev/null)" = "$(printf '%s\n' "$TOKEN" | sha256sum | cut -d' ' -f1)" ]
}

write_token() { # file token
	[ -n "$2" ] || return 0
	(umask 077 && mkdir -p "$DATA_DIR")
	write_if_changed "$1" 0600 <<-TOKEN
	$2
	TOKEN
}

# The packages take their services from the four functions *_text (.ci/releasing/services).
unit_text() {
	cat <<-UNIT
	[Unit]
	Description=Coracle: Kubernetes you can carry
	After=network-online.target remote-fs.target
	Wants=network-online.target $SERVICE-pods.service
	RequiresMountsFor=$(quote "$DATA_DIR" | sed 's/%/%%/g')

	[Service]
	Type=exec
	EnvironmentFile=-$ENV_FILE
	ExecStart=$BIN $COMMAND $(eval "quote_for_systemd $ARGS")
	# Containers live on while the process is restarted.
	KillMode=process
	Delegate=yes
	# Pods that take all memory must not push the API out of it.
	MemoryMin=64M
	LimitNOFILE=1048576
	TasksMax=infinity
	TimeoutStopSec=20
	Restart=always
	RestartSec=2

	[Install]
	WantedBy=multi-user.target
	UNIT
}

# Only a shutdown stops this unit, and units stop in the reverse of their order.
pods_unit_text() { # arguments of stop-pods
	cat <<-UNIT
	[Unit]
	Description=Coracle: stop pods before the machine shuts down
	After=$SERVICE.service network-online.target remote-fs.target
	RequiresMountsFor=$(quote "$DATA_DIR" | sed 's/%/%%/g')

	[Service]
	Type=oneshot
	RemainAfterExit=yes
	ExecStop=$BIN stop-pods $(quote_for_systemd "$@")
	# The command is bounded by --shutdown-grace-period.
	TimeoutStopSec=infinity
	UNIT
}

openrc_text() { # arguments of stop-pods
	cat <<-SERVICE
	#!/sbin/openrc-run
	description="Coracle: Kubernetes you can carry"
	supervisor=supervise-daemon
	command=$(quote "$BIN")
	command_args=$(quote "$COMMAND $ARGS")
	output_log=$(quote "$(quote "$LOG")")
	error_log=\$output_log
	respawn_delay=2
	respawn_max=0
	retry=TERM/20/KILL/5
	# Containers live on while the process is restarted.
	rc_cgroup_cleanup=NO

	depend() {
	  need localmount
	  want cgroups
	  after net netmount firewall
	}

	stop_pre() {
	  if yesno "\${RC_GOINGDOWN:-no}"; then "\$command" stop-pods $(quote "$@"); fi
	  # Fenced pods outlast a restart, but not a stop.
	  if [ "\${RC_CMD:-}" = restart ]; then touch $(quote "$DATA_DIR/restarting"); fi
	  return 0
	}

	stop_post() { rm -f $(quote "$DATA_DIR/restarting"); }
	SERVICE
}

logrotate_text() {
	cat <<-ROTATION
	"$LOG" {
	  size 10M
	  rotate 2
	  missingok
	  copytruncate
	}
	ROTATION
}

# `coracle migrate` calls it too, after `choose` (src/machine/migrate/switch/service.rs).
write_unit() {
	if grep -Eq "^ExecStart=.* '(--(agent-)?token['=]|--cluster-secret|-t)" "$UNIT" 2>/dev/null; then
		say "every user of this machine could read the join token in $UNIT: it is being removed from that file; replace it by running 'coracle token rotate' on a server"
	fi
	write_if_changed "$ENV_FILE" 0600 <<-SETTINGS
	$(settings)
	SETTINGS
	write_if_changed "$UNIT" 0644 <<-UNIT
	$(unit_text && if as_k3s; then k3s_unit_text; fi)
	UNIT
	write_if_changed "$SYSTEMD_DIR/$SERVICE-pods.service" 0644 <<-UNIT
	$(pods_unit_text --data-dir "$DATA_DIR")
	UNIT
}

write_openrc_service() {
	mkdir -p "$(dirname "$LOG")"
	chmod 0700 "$DATA_DIR"
	write_if_changed "/etc/conf.d/$SERVICE" 0600 <<-SETTINGS
	set -a
	$(settings)
	set +a
	SETTINGS
	write_if_changed "/etc/init.d/$SERVICE" 0755 <<-SERVICE
	$(openrc_text --data-dir "$DATA_DIR")
	SERVICE
	[ ! -d /etc/logrotate.d ] || write_if_changed "/etc/logrotate.d/$SERVICE" 0644 <<-ROTATION
	$(logrotate_text)
	ROTATION
}

running() { # prints the pid of the process of this data folder
	pid=$(cat "$PID_FILE" 2>/dev/null) || return 1
	[ -n "$pid" ] && [ "$(readlink "/proc/$pid/exe" 2>/dev/null | sed 's/ (deleted)$//')" = "$(readlink -f "$BIN")" ] && printf '%s\n' "$pid"
}

# The process runs a binary that has been replaced since.
outdated() { case $(readlink "/proc/$1/exe" 2>/dev/null) in *' (deleted)') true ;; *) false ;; esac; }

stop_detached() {
	say "stopping the running $COMMAND (pid $1); its pods keep running"
	kill "$1"
	i=0
	while kill -0 "$1" 2>/dev/null; do
		i=$((i + 1))
		[ $i -le 150 ] || die "the $COMMAND with pid $1 did not stop"
		sleep 0.1
	done
}

start_on_systemd() {
	write_unit
	if is "$CHANGED"; then systemctl daemon-reload; fi
	systemctl is-enabled -q "$SERVICE" 2>/dev/null || systemctl enable -q "$SERVICE"
	if is "${INSTALL_CORACLE_SKIP_START:-}"; then return; fi
	if ! outdated "$(systemctl show -p MainPID --value "$SERVICE")" && ! is "$CHANGED" && systemctl is-active -q "$SERVICE"; then
		say "$SERVICE.service is already running; nothing has changed"
		return
	fi
	say "starting $SERVICE.service"
	systemctl reset-failed "$SERVICE" 2>/dev/null || true
	systemctl restart "$SERVICE"
	STARTED=unit
}

start_on_openrc() {
	write_openrc_service
	rc-update add "$SERVICE" default >/dev/null
	will_start || return 0
	if pid=$(running); then
		if ! rc-service "$SERVICE" status >/dev/null 2>&1; then
			stop_detached "$pid"
		elif ! is "$CHANGED" && ! outdated "$pid"; then
			say "the service $SERVICE is already running; nothing has changed"
			return
		fi
	fi
	say "starting the service $SERVICE (log: $LOG)"
	rc-service "$SERVICE" restart </dev/null >/dev/null || fail_with_log "OpenRC could not start $SERVICE"
}

spawn() { # arguments
	setsid "$BIN" "$COMMAND" "$@" >>"$LOG" 2>&1 </dev/null &
	STARTED=$!
}

start_detached() {
	# What it is started with, as a unit would have it.
	write_if_changed "$DATA_DIR/$COMMAND/start" 0600 <<-START
	$ARGS
	$(settings)
	START
	if [ "$DATA_DIR" = /var/lib/coracle ]; then
		rm -f "$START_LINK" 2>/dev/null || true
	elif is "${INSTALL_CORACLE_BIN_DIR_READ_ONLY:-}" || ! ln -sf "$(readlink -f "$DATA_DIR")/$COMMAND/start" "$START_LINK" 2>/dev/null; then
		say "warning: $BIN_DIR is read-only, so give this script the data directory in every run"
	fi
	if pid=$(running); then
		if ! is "$CHANGED" && ! outdated "$pid"; then
			say "the $COMMAND is already running (pid $pid); nothing has changed"
			return
		fi
		stop_detached "$pid"
	fi
	mkdir -p "$(dirname "$LOG")"
	chmod 0700 "$DATA_DIR"
	say "not using systemd or OpenRC: starting the $COMMAND in the background (pid file: $PID_FILE, log: $LOG)"
	say "it will NOT start at boot: configure this machine's init system to run: $BIN $COMMAND $ARGS"
	eval "spawn $ARGS"
}

start_service() {
	is "${INSTALL_CORACLE_FORCE_RESTART:-}" && CHANGED=true
	# They may be in the shell for another purpose.
	aws_variables | sort | sed 's/\([^=]*\).*/saving \1 for the service/'
	# The next run would use the file again.
	! is_among token "$UNSET" || rm -f "$TOKEN_FILE"
	if [ -n "$TOKEN" ] && ! is_token_replaced; then
		rm -f "$DATA_DIR/agent/replaced-token.sha256"
		write_token "$TOKEN_FILE" "$TOKEN"
	fi
	write_token "$AGENT_TOKEN_FILE" "$AGENT_TOKEN"
	if is "${INSTALL_CORACLE_SKIP_ENABLE:-}"; then
		if on_systemd; then write_unit; elif on_openrc; then write_openrc_service; fi
	elif on_systemd; then
		start_on_systemd
	elif on_openrc; then
		start_on_openrc
	elif ! is "${INSTALL_CORACLE_SKIP_START:-}"; then
		start_detached
	fi
	return 0
}

# --- waiting and the example -------------------------------------------------------------------------------------------

fail_with_log() {
	if on_systemd; then
		journalctl -u "$SERVICE" -n 20 --no-pager -o cat >&2 || true
	else
		tail -n 20 "$LOG" >&2 || true
	fi
	die "$1"
}

has_ended() { # what was started gave up: a unit is restarted for ever, so its second restart counts
	case ${STARTED:-} in
	'') false ;;
	unit) [ "$(systemctl show -p NRestarts --value "$SERVICE")" -ge 2 ] ;;
	*) ! kill -0 "$STARTED" 2>/dev/null ;;
	esac
}

api() { # method path [file]: with the administrator's credential, no kubectl needed
	scratch
	if [ ! -s "$TMP/key" ]; then
		for f in certificate-authority-data:ca client-certificate-data:crt client-key-data:key; do
			(umask 077 && sed -n "s/^ *${f%%:*}: *//p" "$KUBECONFIG_FILE" | tr -d '"' | head -n1 | base64 -d >"$TMP/${f##*:}" 2>/dev/null) || return 1
		done
	fi
	set -- -s --noproxy '*' --cacert "$TMP/ca" --cert "$TMP/crt" --key "$TMP/key" -X "$1" "https://127.0.0.1:$PORT$2" ${3:+-H "Content-Type: application/apply-patch+yaml" --data-binary "@$3"}
	curl -f "$@"
}

# What stands in the way: conditions of nodes and pods that are not as they should be, and why containers wait.
say_why() {
	for path in /api/v1/nodes /api/v1/namespaces/default/pods; do
		api GET "$path" 2>/dev/null | tr '{}' '[\n*]' | awk '
			function field(name) { return match($0, "\"" name "\": *\"([^\"\\\\]|\\\\.)*\"") ? substr($0, RSTART, RLENGTH) : "" }
			field("message") == "" { next }
			field("type") ~ /Pressure/ ? field("status") ~ /True/ : field("status") ~ /False/ || field("reason") ~ /Err|BackOff/ {
				text = field("message"); sub(/^"message": *"/, "  ", text); sub(/"$/, "", text); gsub(/\\"/, "\"", text)
				if (!said[text]++) print text
			}'
	done >&2
}

wait_for() { # what test-function
	printf 'waiting for %s ' "$1"
	begin=$(date +%s)
	until $2; do
		if has_ended; then
			say
			fail_with_log "the $COMMAND exited (see the end of its log above)"
		fi
		if [ $(($(date +%s) - begin)) -ge "$WAIT_TIMEOUT" ]; then
			say
			[ -z "${READINESS:-}" ] || say "$READINESS" >&2
			say_why
			fail_with_log "gave up waiting for $1 after $WAIT_TIMEOUT s"
		fi
		printf '.'
		sleep 0.5
	done
	say " done after $(($(date +%s) - begin)) s"
}

# For binaries without `ready`. Without curl only the kubeconfig tells: it is written when the API is there.
is_ready() { [ -s "$KUBECONFIG_FILE" ] && { ! have curl || [ "$(api GET /readyz 2>/dev/null)" = ok ]; }; }
# The list of servers is kept once the node is a member.
has_joined() { [ -s "$DATA_DIR/agent/servers.json" ]; }
is_up() {
	code=0
	READINESS=$("$BIN" ready --data-dir "$DATA_DIR" 2>&1 </dev/null) || code=$?
	if [ "$code" = 3 ]; then BLOCKED=$((${BLOCKED:-0} + 1)); else BLOCKED=0; fi
	# A fault of the first moments may pass by itself.
	if [ "$BLOCKED" -ge 20 ]; then
		say
		say "$READINESS" >&2
		die "the node is not Ready (see above); the $COMMAND is still running and keeps retrying"
	fi
	[ "$code" = 0 ]
}

wait_until_up() {
	if has_command "$BIN" ready; then
		if is "$(shown disable-agent)"; then wait_for "the API" is_up; else wait_for "the node to be Ready" is_up; fi
		[ -z "$READINESS" ] || say "$READINESS"
		READINESS=
	elif [ "$COMMAND" = server ]; then
		wait_for "the API" is_ready
	else
		wait_for "this machine to join the cluster" has_joined
	fi
}

web_is_ready() { api GET /apis/apps/v1/namespaces/default/deployments/web 2>/dev/null | tr -d ' \n' | grep -q '"availableReplicas":3'; }

quickstart() {
	wait_until_up
	scratch
	manifest=$HERE/examples/web.yaml
	if [ -n "$EXAMPLE" ]; then
		manifest=$TMP/web.yaml
		printf '%s' "$EXAMPLE" >"$manifest"
	fi
	# It may be a link to Coracle, which then has to download one.
	if have kubectl && timeout "$WAIT_TIMEOUT" kubectl version --client >/dev/null 2>&1 </dev/null; then
		kubectl --kubeconfig "$KUBECONFIG_FILE" apply -f "$manifest"
	else
		awk -v dir="$TMP" 'BEGIN { n = 1 } /^---/ { n++; next } { print > (dir "/doc" n ".yaml") }' "$manifest"
		for doc in "$TMP"/doc*.yaml; do
			name=$(sed -n 's/^  name: *//p' "$doc" | head -n1)
			case $(sed -n 's/^kind: *//p' "$doc") in
			Deployment) path=/apis/apps/v1/namespaces/default/deployments/$name ;;
			Service) path=/api/v1/namespaces/default/services/$name ;;
			*) continue ;;
			esac
			api PATCH "$path?fieldManager=quickstart&force=true" "$doc" >/dev/null || die "could not apply $doc"
			say "applied ${path##*namespaces/default/}"
		done
	fi
	wait_for "3 pods to be available" web_is_ready
	port=$(api GET /api/v1/namespaces/default/services/web | tr -d ' \n' | sed -n 's/.*"nodePort":\([0-9]*\).*/\1/p')
	[ -n "$port" ] || die "the Service web has no node port"
	direct=
	[ -z "${http_proxy:-}${ALL_PROXY:-}${all_proxy:-}" ] || direct="--noproxy '*' "
	say "$ curl ${direct}http://127.0.0.1:$port/"
	curl -sf --noproxy '*' --retry 5 --retry-connrefused --max-time 10 "http://127.0.0.1:$port/" || die "the example Service did not respond"
	publish_example
	print_next_steps
}

# Another program may hold port 80, or ingress may be disabled; the quick start succeeds without it.
publish_example() {
	api GET /apis/networking.k8s.io/v1/ingressclasses/coracle >/dev/null 2>&1 || return 0
	path=/apis/networking.k8s.io/v1/namespaces/default/ingresses/hello
	cat >"$TMP/ingress.yaml" <<-EOF
		apiVersion: networking.k8s.io/v1
		kind: Ingress
		metadata: {name: hello}
		spec: {ingressClassName: coracle, defaultBackend: {service: {name: web, port: {name: http}}}}
	EOF
	api PATCH "$path?fieldManager=quickstart&force=true" "$TMP/ingress.yaml" >/dev/null || die "could not apply the example Ingress"
	say "applied ingresses/hello"
	tries=0
	while [ $((tries += 1)) -le 30 ]; do
		address=$(api GET "$path" | tr -d ' \n' | sed -n 's/.*"ingress":\[{"ip":"\([^"]*\)".*/\1/p')
		case $address in *:*) address=[$address] ;; esac
		if [ -n "$address" ] && curl -sfg --noproxy '*' --max-time 1 -o "$TMP/page" "http://$address/"; then
			say "$ curl ${direct}http://$address/"
			cat "$TMP/page"
			return
		fi
		sleep 0.5
	done
	if [ -n "$address" ]; then
		say "the Ingress has the address http://$address/, which does not respond from this machine"
	else
		api DELETE "$path" >/dev/null || true
		say "removed the Ingress again: port 80 is not available"
	fi
}

shell_word() { case $1 in *[!A-Za-z0-9/._+@:-]*) quote "$1" ;; *) printf '%s ' "$1" ;; esac; }

# Prints only commands that work as they are, in the shell from which this script was started.
print_next_steps() {
	coracle=coracle
	[ "$(command -v coracle)" = "$BIN" ] || coracle=$(shell_word "$BIN")
	coracle=${coracle% }
	# Beside a context of another cluster, a command that changes something needs a choice.
	sudo_home=$(awk -F: -v user="${SUDO_USER:-}" '$1 == user { print $6; exit }' /etc/passwd)
	if [ "$DATA_DIR" != /var/lib/coracle ] || [ -e "${HOME:-}/.kube/config" ] || [ -e "${SUDO_HOME:-$sudo_home}/.kube/config" ]; then
		coracle="CORACLE_DATA_DIR=$(shell_word "$DATA_DIR")$coracle"
	fi
	[ -z "${KUBECONFIG:-}" ] || coracle="-u KUBECONFIG $coracle"
	case $coracle in -u* | CORACLE_DATA_DIR=*) coracle="env $coracle" ;; esac
	[ -z "${SUDO_USER:-}" ] || [ "$SUDO_USER" = root ] || coracle="sudo $coracle"
	have kubectl || [ -n "$KUBECTL" ] || say "kubectl is not installed; trying to download it"
	kubectl_works=true
	problem=$(CORACLE_DATA_DIR=$DATA_DIR timeout "$WAIT_TIMEOUT" "$BIN" kubectl version --client 2>&1 </dev/null) || kubectl_works=false
	printf '\nCoracle is running. Next steps:\n'
	say "  $coracle status"
	say "  $coracle dashboard"
	if is "$kubectl_works"; then
		say "  $coracle kubectl get pods -o wide"
		say "  $coracle kubectl logs -l app=web --prefix"
		say "  $coracle kubectl scale deployment/web --replicas=5"
	fi
	say "  $coracle uninstall"
	is "$kubectl_works" || printf '\nkubectl is not available yet:\n%s\n' "$problem"
}

# Every user can read the arguments of a service, but not its environment.
keep_secret() { # flag, value
	one_line "the argument $1" "$2"
	secret=$(key_of "$1" | tr a-z- A-Z_)
	case $secret in SNAPSHOT_*) unset "CORACLE_ETCD_${secret#SNAPSHOT_}" ;; esac
	export "CORACLE_$secret=$2"
}

# Takes the secrets and this script's own flags out of the environment and the arguments, and sets ARGS to the rest.
read_arguments() {
	# shellcheck disable=SC2031
	TOKEN=${CORACLE_TOKEN:-$TOKEN} AGENT_TOKEN=${CORACLE_AGENT_TOKEN:-$AGENT_TOKEN} HAS_TOKEN_FILE=${CORACLE_TOKEN_FILE:-}
	# From here on they are in no service's environment and no list of processes.
	unset CORACLE_TOKEN CORACLE_AGENT_TOKEN
	rest='' flag=''
	for arg; do
		if [ -n "$flag" ]; then
			case $flag in
			--token) TOKEN=$arg ;;
			--agent-token) AGENT_TOKEN=$arg ;;
			--unset) UNSET="$UNSET $(key_of "$arg")" ;;
			*) keep_secret "$flag" "$arg" ;;
			esac
			flag=
			continue
		fi
		case $arg in
		--token | -t | --cluster-secret) flag=--token ;;
		--token=* | --cluster-secret=*) TOKEN=${arg#*=} ;;
		--agent-token | --unset) flag=$arg ;;
		--agent-token=*) AGENT_TOKEN=${arg#*=} ;;
		--etcd-s3-secret-key | --etcd-s3-session-token | --snapshot-s3-secret-key | --snapshot-s3-session-token) flag=$arg ;;
		--alert-url | --heartbeat-url) flag=$arg ;;
		--etcd-s3-secret-key=* | --etcd-s3-session-token=* | --snapshot-s3-secret-key=* | --snapshot-s3-session-token=* | \
			--alert-url=?* | --heartbeat-url=?*)
			keep_secret "${arg%%=*}" "${arg#*=}"
			;;
		-t?*) TOKEN=${arg#-t} TOKEN=${TOKEN#=} ;;
		--unset=*) UNSET="$UNSET $(key_of "${arg#*=}")" ;;
		--reset-settings) RESET=true ;;
		--quickstart) QUICKSTART=true ;;
		-h | --help)
			[ -f "$0" ] || die "--help is not available when the script is piped; read the comment at the top of the script"
			sed -n '2,/^set -eu/{/^set -eu/d;s/^# \{0,1\}//p;}' "$0"
			exit 0
			;;
		*)
			one_line "the argument ${arg%%[!A-Za-z0-9-]*}" "$arg"
			rest=$rest$(quote "$arg")
			;;
		esac
	done
	ARGS=$rest
	[ -z "$flag" ] || die "$flag requires a value"
	case " $rest" in *" '--token-file"*)
		[ -z "$TOKEN" ] || die "both a token and --token-file are set: use only one"
		HAS_TOKEN_FILE=true
		;;
	esac
}

main() {
	QUICKSTART=false CHANGED=false RESET=false UNSET='' TOKEN='' AGENT_TOKEN='' ADDED_VARIABLES=''
	adopt_k3s_variables
	first=$(split_words INSTALL_CORACLE_EXEC "${INSTALL_CORACLE_EXEC:-}")
	eval "read_arguments $first $(quote "$@")"
	eval "set -- $ARGS"
	check_machine
	refuse_package
	choose_release
	choose "$@"
	if is "$QUICKSTART"; then
		[ "$COMMAND" = server ] || die "--quickstart works only for a server, not for an agent"
		[ -n "$EXAMPLE" ] || [ -f "$HERE/examples/web.yaml" ] ||
			die "--quickstart requires examples/web.yaml: run it in a checkout, or use the install.sh of a release"
	fi
	choose_folder
	get_binary
	! is "$QUICKSTART" || have curl || install_packages "the quick start" curl
	! as_k3s || link_k3s_directories
	keep_earlier_settings
	# An agent has no use for it, and a variable may be set for all machines.
	[ "$COMMAND" = server ] || AGENT_TOKEN=
	read_config
	! as_k3s || refuse_k3s "$DATA_DIR/server/cred" "$DATA_DIR/agent/client-ca.crt"
	point_to_migration
	try_machine
	place
	NEW_LINKS=
	place_kubectl
	! as_k3s || link_k3s_names
	prepare_k3s_environment
	start_service
	if is "$QUICKSTART"; then
		quickstart
	elif will_start; then
		wait_until_up
		[ "$COMMAND" = agent ] || say "the administrator's kubeconfig is $KUBECONFIG_FILE"
	fi
}

main "$@"

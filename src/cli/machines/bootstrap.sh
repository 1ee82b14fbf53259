# shellcheck shell=sh
# The remote end of ssh.rs until the worker runs. That file defines LOADER, MARKER and WORKER.
# Standard input carries the responses to `report`, so no other command may read it.
set -eu
exec 2>&1
cd /
umask 022
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin

report() { echo "$MARKER $*"; }
fail() { report failed "$*"; exit 1; }
has_sum() { [ "$(sha256sum <"$1")" = "$sum  -" ]; }
# Prints the members of a path's group other than root and the user who ran sudo. Some systems have their own accounts in group 0.
other_members() {
	# shellcheck disable=SC2012 # Not every BusyBox has stat.
	gid=$(ls -dn "$1" | awk 'NR == 1 { print $4 }')
	[ "$gid" != 0 ] || return 0
	{
		{ getent group "$gid" 2>/dev/null || cat /etc/group; } | awk -F: -v gid="$gid" '$3 == gid { print $4 }' | tr , '\n'
		{ getent passwd 2>/dev/null || cat /etc/passwd; } | awk -F: -v gid="$gid" '$4 == gid { print $1 }'
	} | awk -v own="${SUDO_USER:-root}" 'NF && $0 != "root" && $0 != own'
}
# Fails if another user can replace a file. A directory may be writable for a group that has no such user, such as Debian's empty "staff"
# or the private group of the user who ran sudo.
require_protected() {
	path=$1
	while [ "$path" != / ] && [ "$path" != . ]; do
		exposed=$(find "$path" -prune \( ! -user root -o -type f \( -perm -020 -o -perm -002 \) -o -type d -perm -002 ! -perm -1000 \) -print)
		[ -n "$exposed" ] || [ -z "$(find "$path" -prune -type d -perm -020 ! -perm -1000 -print)" ] || exposed=$(other_members "$path")
		[ -z "$exposed" ] || fail "root would run $1, but another user can change $path: delete the binary, or if you trust it, run 'chown -h root $path; chmod go-w $path'"
		path=$(dirname "$path")
	done
}

[ "$(uname -s)" = Linux ] || fail "the machine runs $(uname -s), but Coracle requires Linux"
if [ "$(id -u)" != 0 ]; then
	command -v sudo >/dev/null || fail "the machine has no sudo: install it, or log in as root"
	# The prompt ends with a line break, because the other end reads lines.
	exec sudo -S -p "$MARKER password
" sh -c "$LOADER"
fi

installed=
for folder in "${INSTALL_CORACLE_BIN_DIR:-/usr/local/bin}" /opt/bin /usr/bin; do
	[ -e "$folder/coracle" ] || continue
	require_protected "$folder/coracle"
	require_protected "$(readlink -f "$folder/coracle")"
	if "$folder/coracle" "$WORKER" </dev/null >/dev/null 2>&1; then
		installed=$folder/coracle
		report installed
		read -r choice
		[ "$choice" != use ] || exec "$installed" "$WORKER"
		break
	fi
done

report processor "$(uname -m)"
read -r size sum
if [ -n "$installed" ] && has_sum "$installed"; then exec "$installed" "$WORKER"; fi

stage=
trap '[ -z "$stage" ] || rm -rf "$stage"' EXIT
trap 'exit 1' HUP INT PIPE TERM
for folder in "${TMPDIR:-/var/tmp}" /var/lib /opt; do
	# A power failure leaves a copy behind.
	find "$folder" -maxdepth 1 -name 'coracle-node-add.??????' -user root -mtime +0 -exec rm -rf {} + 2>/dev/null || true
	stage=$(mktemp -d "$folder/coracle-node-add.XXXXXX" 2>/dev/null) || continue
	free=$(df -Pk "$stage" | awk 'NR == 2 { print $4 }')
	# The trial fails where the file system is mounted with noexec.
	if [ "${free:-0}" -gt $((size / 1024)) ] && echo '#!/bin/sh' >"$stage/coracle" && chmod 0700 "$stage/coracle" && "$stage/coracle" 2>/dev/null; then break; fi
	rm -rf "$stage"
	stage=
done
[ -n "$stage" ] || fail "none of ${TMPDIR:-/var/tmp}, /var/lib and /opt has $((size / 1048576 + 1)) MiB free and allows programs to run"

report binary
# BusyBox reads ahead, which is harmless because no request follows until the worker has started.
head -c "$size" >"$stage/coracle" || fail "failed to write the binary to $stage"
has_sum "$stage/coracle" || fail "the copy of the binary is incomplete or damaged"
"$stage/coracle" "$WORKER"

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
is_private() { [ -n "$(find "$1" -prune -type d -user root -perm 700 2>/dev/null)" ]; }
# Sets `stage` to a kept copy that has the wanted sum, and deletes the other kept copies in the given directories.
take_kept() {
	for parent; do
		for kept in "$parent"/coracle-node-add.??????; do
			# The renaming excludes the timer and other commands. Until then, the timer may free the name for another user.
			{ is_private "$kept" && mv "$kept/kept" "$kept/coracle" 2>/dev/null && is_private "$kept"; } || continue
			if [ -z "$stage" ] && has_sum "$kept/coracle"; then stage=$kept; else rm -rf "$kept"; fi
		done
	done
}
# A copy that was not installed is kept for an hour, so that repeating a refused command does not transfer it again.
leave_stage() {
	[ -n "$stage" ] || return 0
	if [ "$disposal" = keep ] && has_sum "$stage/coracle" && ! is_installed && mv "$stage/coracle" "$stage/kept"; then
		(sleep 3600 && is_private "$stage" && rm "$stage/kept" && rmdir "$stage") </dev/null >/dev/null 2>&1 &
	else
		rm -rf "$stage"
	fi
}
is_installed() {
	for folder in "${INSTALL_CORACLE_BIN_DIR:-/usr/local/bin}" /opt/bin; do
		if [ -f "$folder/coracle" ] && has_sum "$folder/coracle"; then return 0; fi
	done
	return 1
}
run_installed() {
	sum=
	take_kept "$@"
	exec "$installed" "$WORKER"
}

[ "$(uname -s)" = Linux ] || fail "the machine runs $(uname -s), but Coracle requires Linux"
if [ "$(id -u)" != 0 ]; then
	command -v sudo >/dev/null || fail "the machine has no sudo: install it, or log in as root"
	# The prompt ends with a line break, because the other end reads lines.
	exec sudo -S -p "$MARKER password
" sh -c "$LOADER"
fi

# The arguments are the directories in which a copy may run.
set -- "${TMPDIR:-/var/tmp}" /var/lib /opt
installed=
stage=
for folder in "${INSTALL_CORACLE_BIN_DIR:-/usr/local/bin}" /opt/bin /usr/bin; do
	[ -e "$folder/coracle" ] || continue
	require_protected "$folder/coracle"
	require_protected "$(readlink -f "$folder/coracle")"
	if "$folder/coracle" "$WORKER" </dev/null >/dev/null 2>&1; then
		installed=$folder/coracle
		report installed
		read -r choice
		[ "$choice" != use ] || run_installed "$@"
		break
	fi
done

report processor "$(uname -m)"
read -r size sum disposal
if [ -n "$installed" ] && has_sum "$installed"; then run_installed "$@"; fi

trap leave_stage EXIT
trap 'exit 1' HUP INT PIPE TERM
take_kept "$@"
if [ -n "$stage" ]; then
	"$stage/coracle" "$WORKER"
	exit
fi
for folder; do
	# A reboot or a power failure leaves a copy behind.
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

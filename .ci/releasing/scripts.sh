#!/bin/sh
# The maintainer scripts of the packages: each is this file followed by a call (packages.py).
set -eu

SERVICES='coracle coracle-agent'
DATA_DIR=/var/lib/coracle
LINKS=/etc/systemd/system/multi-user.target.wants
# Only dpkg's preinst can tell an installation after a removal from an upgrade.
REINSTALLING=/run/coracle.reinstalling

on_systemd() { [ -d /run/systemd/system ]; }
reload_units() { if on_systemd; then systemctl daemon-reload || true; fi; }
installed_by_script() { [ -e /usr/local/bin/coracle ] || [ -e /opt/bin/coracle ]; }

refuse_script_installation() {
	installed_by_script || return 0
	echo "Coracle is already installed in /usr/local/bin or /opt/bin, which would hide this package." >&2
	echo "Move the arguments of its service to /etc/coracle/config.yaml, run 'coracle uninstall --keep-data', and install again." >&2
	exit 1
}

# Debian's wrapper honors policy-rc.d. The package stays installed if the service fails.
control() { # action, unit
	if command -v deb-systemd-invoke >/dev/null; then deb-systemd-invoke "$@"; else systemctl "$@"; fi ||
		echo "failed to $1 $2; see: journalctl -u $2" >&2
}

# The old process goes on working, and a restart with invalid settings would end it.
can_restart() { # service
	if [ "$1" = coracle ]; then role=server; else role=agent; fi
	/usr/bin/coracle show-config "$role" >/dev/null && return 0
	echo "$1 still runs the previous version: correct the settings above, then restart it" >&2
	return 1
}

# A first installation starts nothing: a machine that is meant to join a cluster would found its own. A restart keeps the pods.
after_unpack() {
	in_use=false
	reload_units
	for service in $SERVICES; do
		if on_systemd && systemctl is-active -q "$service.service"; then
			if can_restart "$service"; then control restart "$service.service"; fi
		elif [ -d /run/openrc ] && rc-service --quiet "$service" status 2>/dev/null; then
			! can_restart "$service" || rc-service --nodeps "$service" restart ||
				echo "failed to restart $service; see /var/log/$service.log" >&2
		elif [ -L "$LINKS/$service.service" ] || [ -L "/etc/runlevels/default/$service" ]; then
			# Only after a removal: a service that the administrator stopped stays stopped.
			if on_systemd && [ -e "$REINSTALLING" ]; then control start "$service.service"; fi
		else
			continue
		fi
		in_use=true
	done
	rm -f "$REINSTALLING"
	[ "$in_use" = false ] || return 0
	if [ -e /usr/lib/systemd/system/coracle.service ]; then start='systemctl enable --now coracle'; else
		start='rc-update add coracle && rc-service coracle start'
	fi
	echo "To start a Coracle server, run: $start"
	echo "To join a cluster, first set server and token in /etc/coracle/config.yaml. An agent's service is coracle-agent."
}

# Pods, mounts and network rules can be removed only while the binary is still there. The data stays.
stop_node() {
	# In a chroot nothing runs, and the network belongs to the host.
	on_systemd || [ -d /run/openrc ] || [ -d /run/coracle ] || return 0
	if installed_by_script; then
		echo "pods keep running because Coracle is also installed in /usr/local/bin or /opt/bin; 'coracle uninstall' removes them" >&2
	else
		# It fails if no node was ever started.
		/usr/bin/coracle stop-pods >/dev/null 2>&1 || true
		/usr/bin/coracle uninstall --keep-data --yes >/dev/null || echo "failed to stop Coracle completely; a reboot removes what is left" >&2
	fi
	# An unreadable configuration ends that command before it stops the service.
	for service in $SERVICES; do
		if on_systemd && systemctl show -p ExecStart "$service.service" | grep -qF 'path=/usr/bin/coracle '; then
			systemctl stop "$service.service" || true
		fi
	done
}

# On Debian a removed service is still enabled when its package is installed again.
stop_node_keeping_links() {
	enabled=
	for service in $SERVICES; do
		if [ -L "$LINKS/$service.service" ]; then enabled="$enabled $service"; fi
	done
	stop_node
	for service in $enabled; do
		mkdir -p "$LINKS"
		[ -L "$LINKS/$service.service" ] || ln -s "/usr/lib/systemd/system/$service.service" "$LINKS/"
	done
}

# Deletes the configuration. The data stays, because nobody has been asked about volumes and snapshots.
purge() {
	# These paths are in use again.
	! installed_by_script || return 0
	for service in $SERVICES; do
		rm -f "$LINKS/$service.service" "/etc/systemd/system/$service.service.env"
	done
	if grep -qs " $(readlink -f /etc)/coracle[ /]" /proc/self/mounts; then
		echo "/etc/coracle has mounted file systems, and was not removed" >&2
	else
		rm -rf /etc/coracle
	fi
	if [ -e "$DATA_DIR" ] && ! rmdir "$DATA_DIR" 2>/dev/null; then
		echo "$DATA_DIR was not removed: it may hold volumes, snapshots and keys" >&2
	fi
}

#!/bin/sh
# Stands in for k3s's installer where /usr/local/bin/k3s exists: writes the unit, its environment, the links and the two scripts,
# and starts the service.
#   [K3S_URL=... K3S_TOKEN=...] install.sh server|agent [FLAG...]
set -eu
bin=/usr/local/bin units=/etc/systemd/system

fail() { echo "install.sh: $1" >&2; exit 2; }

write_unit() { # role, flags
	cat <<-END
		[Unit]
		Description=Stand-in for k3s
		After=network-online.target

		[Service]
		# As under k3s, containers outlive the service.
		KillMode=process
		Delegate=yes
		TasksMax=infinity
		LimitNOFILE=1048576
		Type=notify
		TimeoutStartSec=infinity
		Restart=always
		RestartSec=5
		# Coracle has to skip a missing file, and to recognize these commands as the installer's.
		EnvironmentFile=-/etc/default/%N
		EnvironmentFile=-$unit.env
		ExecStartPre=-/bin/echo nm-cloud-setup
		ExecStartPre=-/sbin/modprobe overlay
		ExecStartPre=-/sbin/modprobe br_netfilter
	END
	# k3s's layout, which Coracle has to parse: each flag is quoted on a line of its own, and the last continues into an empty one.
	printf 'ExecStart=%s \\\n    %s \\\n' "$bin/k3s" "$1"
	shift
	for flag; do printf "\t'%s' \\\\\n" "$flag"; done
	printf '\n[Install]\nWantedBy=multi-user.target\n'
}

# Both scripts do the damage of k3s's, so a scenario fails if a migration leaves them armed.
write_killall() {
	cat <<-'END'
		#!/bin/sh
		end_family() {
		  for child in $(pgrep --parent "$1"); do end_family "$child"; done
		  kill -KILL "$1"
		}
		for file in /etc/systemd/system/k3s*.service; do systemctl stop "${file##*/}"; done
		for shim in $(pgrep --full 'k3s/data/[^/]*/bin/containerd-shim'); do end_family "$shim"; done
		findmnt -lno TARGET | grep -E '^(/run/k3s|/run/netns/cni-|/var/lib/kubelet/(pods|plugins))' | sort -r | while read -r target; do
		  umount "$target" && rm -rf "$target"
		done
		for link in cni0 flannel.1; do ip link delete "$link"; done
		iptables-save | grep -Eiv 'KUBE-|CNI-|flannel' | iptables-restore
		rm -rf /var/lib/cni
	END
}

write_uninstall() {
	cat <<-END
		#!/bin/sh
		$bin/k3s-killall.sh
		systemctl disable $name
		rm -f $unit $unit.env
		systemctl daemon-reload
		find $bin -lname k3s -delete
		rm -f $bin/k3s $bin/k3s-killall.sh $bin/$name-uninstall.sh
		rm -rf /etc/rancher/k3s /run/flannel /run/k3s /var/lib/kubelet /var/lib/rancher/k3s
	END
}

case ${1:-} in
server) name=k3s ;;
agent) name=k3s-agent ;;
*) fail "expected server or agent" ;;
esac
cmp -s /opt/rig/k3s/k3s $bin/k3s || fail "$bin/k3s is not the stand-in of tests/migrate"
unit=$units/$name.service

for link in crictl ctr kubectl; do ln -sf k3s $bin/$link; done
write_killall >$bin/k3s-killall.sh
write_uninstall >$bin/$name-uninstall.sh
chmod 755 $bin/k3s-killall.sh $bin/$name-uninstall.sh
(umask 077 && env | sed -n "s/^\(K3S_[A-Z_]*\)=\(.*\)/\1='\2'/p" | sort >$unit.env)
write_unit "$@" >$unit
systemctl enable $name
systemctl restart $name

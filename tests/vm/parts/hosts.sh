# shellcheck shell=bash disable=SC2154
# Machines that run other software: Docker, ufw, firewalld, dnsmasq, systemd-resolved.

HOST_PACKAGES="busybox-static iptables docker.io containernetworking-plugins ufw firewalld libpam-systemd dnsmasq systemd-resolved"

start_later() {
	on 1 "systemctl enable --now $*"
	case " $* " in *" ufw "*) on 1 'ufw allow 6443/tcp && ufw --force enable' ;; esac
	# Docker registers its bridge only with a firewalld that ran first.
	case " $* " in *" firewalld "*) on 1 'firewall-cmd --permanent --add-port=6443/tcp && firewall-cmd --reload && systemctl restart docker' ;; esac
	works_beside "$@"
}
install_later() {
	on 1 'coracle uninstall --yes'
	docker_works
	on 1 '! grep coracle /sys/kernel/security/apparmor/profiles && ! ls /etc/systemd/system | grep coracle'
	set_up
	works_beside "$@"
}
inside_docker() {
	on 1 'cp /usr/local/bin/coracle /srv/coracle && coracle uninstall --yes
		docker run -d --name node --hostname node --privileged --tmpfs /run -v /var/lib/coracle -v /srv/coracle:/coracle:ro busybox /coracle server'
	eventually 600 on 1 'docker exec node /coracle ready'
	on 1 'docker exec -i node /busybox sh -c "/busybox mkdir -p /var/lib/coracle/server/manifests; /busybox cat >/var/lib/coracle/server/manifests/web.yaml"' <examples/web.yaml
	eventually 600 on 1 '[ "$(docker top node | grep -c "hello")" -ge 3 ]'
	on 1 'docker exec node /busybox sh -c "/busybox true &"; sleep 3; ! ps -eo stat,ppid | grep -E "^Z.* $(docker inspect -f "{{.State.Pid}}" node)$"'
	on 1 'docker stop -t 120 node && [ "$(docker inspect -f "{{.State.ExitCode}}" node)" = 0 ]'
}

part_hosts() {
	local -x VMRIG_DIR=$rigs-hosts VMRIG_PACKAGES=$HOST_PACKAGES
	local set
	vm up "$prefix-1" --mem 1536M
	# A clean first boot: none of them has written a rule.
	on 1 'systemctl disable docker.service docker.socket containerd ufw firewalld dnsmasq systemd-resolved 2>/dev/null'
	vm reboot "$prefix-1"
	serve
	story "an installation on a clean machine" set_up
	for set in "docker ufw dnsmasq" "docker firewalld systemd-resolved"; do
		story "$set: started after Coracle" start_later $set
		story "$set: after a reboot" reboot_beside $set
		story "pods stopped before the network, and have their last state" pods_ended_in_order
		story "$set: started before Coracle, and untouched by uninstall" install_later $set
		on 1 'ufw disable; systemctl disable --now ufw dnsmasq' >/dev/null 2>&1
	done
	story "a server runs as the first process of a Docker container" inside_docker
}

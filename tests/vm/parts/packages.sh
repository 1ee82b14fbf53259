# shellcheck shell=bash disable=SC2154
# The deb package through its whole life, and the OCI image as a node.

MANIFESTS=/var/lib/coracle/server/manifests
example_with_node_port() { cat examples/web.yaml; echo "      nodePort: $port"; }
install_deb() { on 1 "curl -sfo /tmp/coracle.deb $WWW/v$1/coracle-linux-amd64.deb && dpkg --install /tmp/coracle.deb"; }
shims() { on 1 'pgrep -x coracle-shim | sort | tr "\n" " "'; }

deb_installs() {
	install_deb 0.2.0 | grep 'systemctl enable --now coracle'
	on 1 '! systemctl is-active coracle && [ ! -e /var/lib/coracle ]'
	example_with_node_port | on 1 "mkdir -p $MANIFESTS && cat >$MANIFESTS/web.yaml && systemctl enable --now coracle"
	eventually 600 page
	eventually 300 on 1 '[ "$(pgrep -cx coracle-shim)" = 3 ]'
	on 1 "curl -sfL $WWW/v0.2.0/install.sh | sh - 2>&1 | grep 'belongs to the deb package'"
}
deb_upgrades() {
	local before
	before=$(shims)
	install_deb 0.2.1
	runs_version 0.2.1
	eventually 300 on 1 'coracle ready'
	page
	[ -n "$before" ] && [ "$before" = "$(shims)" ]
}
deb_is_removed() {
	on 1 'dpkg --remove coracle && [ ! -e /usr/bin/coracle ] && [ -s /var/lib/coracle/server/token ]'
	! left_behind | grep -vxE '/var/lib/coracle|/etc/coracle|/etc/systemd/system/multi-user.target.wants/coracle.service'
}
deb_installs_again() {
	on 1 "rm $MANIFESTS/web.yaml && dpkg --install /tmp/coracle.deb && systemctl is-active coracle"
	eventually 600 page
}
deb_is_purged() {
	on 1 'dpkg --purge coracle && [ ! -e /usr/lib/coracle ] && [ -s /var/lib/coracle/server/token ]'
	! left_behind | grep -vx /var/lib/coracle
}

image_runs() {
	on 1 "systemctl start containerd && curl -sf $WWW/v0.2.0/coracle-image.tar | ctr images import -"
	example_with_node_port | on 1 'mkdir -p /srv/node/server/manifests && cat >/srv/node/server/manifests/web.yaml'
	on 1 'ctr run --detach --privileged --net-host --mount type=bind,src=/srv/node,dst=/var/lib/coracle,options=rbind:rw \
		--mount type=cgroup,src=cgroup,dst=/sys/fs/cgroup,options=rw --log-uri file:///tmp/node.log localhost/coracle:0.2.0 node'
	eventually 600 page || { on 1 'tail /tmp/node.log'; return 1; }
	on 1 'ctr tasks exec --exec-id ready node coracle ready && ctr tasks kill node'
	eventually 300 on 1 'ctr tasks list | grep STOPPED && ! pgrep -x coracle-shim'
}

part_packages() {
	local -x VMRIG_DIR=$rigs-hosts VMRIG_PACKAGES=$HOST_PACKAGES
	local port=30080 masks
	make_releases 0.2.0 0.2.1
	masks=$(printf 'systemd.mask=%s ' {docker,ufw,firewalld,dnsmasq}.service docker.socket)
	vm up "$prefix-1" --mem 1536M --append "$masks"
	serve_releases
	story "the deb installs without starting, and its service runs the example" deb_installs
	story "an upgrade of the deb restarts the service and keeps the pods" deb_upgrades
	story "a removal stops everything and keeps the data" deb_is_removed
	story "a new installation continues with that data" deb_installs_again
	story "a purge leaves only the data" deb_is_purged
	story "the image runs the example under containerd" image_runs
}

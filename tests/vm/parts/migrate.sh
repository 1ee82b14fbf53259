# shellcheck shell=bash disable=SC2154,SC2016
# coracle migrate with cgroup v2, and with power cuts that lose what was not synced. The source is that of tests/migrate.

# debootstrap does not resolve the virtual package that python3-cffi-backend provides.
MIGRATE_PACKAGES="iptables ipvsadm python3-yaml python3-cryptography python3-cffi-backend"

migrate_disk() { # file: what a host of tests/migrate has in /opt
	local programs
	programs=$(tests/migrate/build pause busybox local-path-provisioner postgres)
	mkdir "$dir/opt"
	cp -a "$programs" "$dir/opt/programs"
	cp -a tests/migrate "$dir/opt/rig"
	cp "$bin" "$dir/opt/coracle"
	mke2fs -q -t ext4 -d "$dir/opt" "$1" 3G
	rm -r "$dir/opt"
}
migrate_sql() {
	vm host psql "host=$(address 1) port=30432 user=postgres password=secret connect_timeout=20" -XqtAc "$1"
}
migrate_uids() { kube get pods,pvc,pv,services,secrets,controllerrevisions --namespace shop -o 'jsonpath={.items[*].metadata.uid}'; }

# Emulation is too slow for the other packaged components.
k3s_set_up() {
	on 1 'set -e
		echo "/dev/vdb /opt ext4 ro" >>/etc/fstab && systemctl daemon-reload && mount /opt
		data=/var/lib/rancher/k3s
		mkdir -p $data/data/1/bin $data/agent/images
		for program in /opt/programs/bin/*; do
			case ${program##*/} in containerd* | kine | flanneld | kube-* | kubelet) cp $program $data/data/1/bin ;; *) ln -s $program $data/data/1/bin ;; esac
		done
		ln -s $data/data/1 $data/data/current && ln -s 1/bin $data/data/cni
		for image in pause busybox local-path-provisioner postgres; do ln -s /opt/programs/images/$image.tar $data/agent/images; done
		ldconfig -X /opt/programs/lib
		cp /opt/rig/k3s/k3s /usr/local/bin
		INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true sh /opt/programs/install.sh server \
			--disable coredns,metrics-server,servicelb,traefik --disable-helm-controller --node-label database=here
		systemctl start --no-block k3s'
	eventually 1200 on 1 'systemctl is-active k3s'
	on 1 'cat /etc/rancher/k3s/k3s.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"
	kube create namespace shop
	kube create --validate=false --namespace shop -f tests/migrate/applications/shop.yaml
	eventually 1800 migrate_sql 'CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id'
	on 1 'rm -r /var/lib/rancher/k3s/agent/images && sync'
	migrate_uids >"$dir/uids"
	echo 1000 >"$dir/rows"
}

# With k3s's kubeconfig. Each call adds a row that the next one expects.
runs_alone() { # service, the other service
	eventually 1800 migrate_sql 'SELECT 1'
	on 1 "systemctl is-active $1 && ! systemctl is-active $2 && ! grep overlap /var/lib/rancher/k3s/storage/*/starts"
	[ "$(migrate_sql 'SELECT count(*) FROM orders')" = "$(<"$dir/rows")" ]
	[ "$(migrate_uids)" = "$(<"$dir/uids")" ]
	kube create configmap "rows-$(<"$dir/rows")"
	migrate_sql 'INSERT INTO orders VALUES (0); SELECT count(*) FROM orders' >"$dir/rows"
}
migrate_command() { vm exec --timeout 2400 "$prefix-1" "/opt/coracle migrate --yes $*"; }
at_step() { echo "grep -Eqs '\"step\": ?\"($1)\"' /var/lib/coracle-migration/journal.json"; }

migrate_through_power_cut() {
	on 1 "systemd-run /opt/coracle migrate --yes --timeout 20m; until $(at_step stop-containers); do sleep 0.5; done"
	vm cut "$prefix-1"
	vm up "$prefix-1"
	eventually 1200 on 1 "$(at_step migrated)"
	runs_alone coracle k3s
}
migrate_back() { migrate_command --revert --timeout 20m; runs_alone k3s coracle; }
migrate_there() { migrate_command --timeout 20m; runs_alone coracle k3s; }
migrate_finish() {
	migrate_command --finish
	on 1 '[ ! -e /usr/local/bin/k3s ] && [ ! -e /var/lib/rancher/k3s/server/db ]'
	vm reboot "$prefix-1"
	runs_alone coracle k3s
}

part_migrate() {
	local -x VMRIG_DIR=$rigs-migrate VMRIG_PACKAGES=$MIGRATE_PACKAGES
	install_kubectl
	migrate_disk "$dir/opt.img"
	vm up "$prefix-1" --mem 3G --cpus 2 --data "$dir/opt.img"
	story "k3s's layout with PostgreSQL on a claim" k3s_set_up
	story "a migration continues after a power cut" migrate_through_power_cut
	story "--revert starts k3s with the current rows" migrate_back
	story "a second migration" migrate_there
	story "--finish, and a reboot" migrate_finish
}

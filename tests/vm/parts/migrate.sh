# shellcheck shell=bash disable=SC2154,SC2016
# coracle migrate with cgroup v2, and with power cuts that lose what was not synced. The source is that of tests/migrate.

# debootstrap does not resolve the virtual package that python3-cffi-backend provides.
MIGRATE_PACKAGES="iptables ipset ipvsadm python3-yaml python3-cryptography python3-cffi-backend"
# In seconds of the host, which may be busy.
MIGRATE_TIMEOUT=3600

migrate_disk() { # file: what a host of tests/migrate has in /opt
	local programs image images=(pause busybox local-path-provisioner postgres) copy=$dir/opt/programs
	programs=$(tests/migrate/build "${images[@]}")
	mkdir -p "$copy"/{bin,images}
	cp -a "$programs"/{definitions.json,image-list.txt,install.sh,lib,manifests,version} "$copy"
	cp "$programs"/bin/{bandwidth,bridge,containerd*,ctr,flannel*,host-local,kine,kube*,loopback,portmap,runc} "$copy/bin"
	for image in "${images[@]}"; do cp "$programs/images/$image.tar" "$copy/images"; done
	cp -a tests/migrate "$dir/opt/rig"
	cp "$bin" "$dir/opt/coracle"
	mke2fs -q -t ext4 -d "$dir/opt" "$1" 2G
	rm -r "$dir/opt"
}
migrate_machine() {
	migrate_disk "$dir/opt.img"
	# kube-apiserver exits unless it starts within a minute of the guest's clock. The parameters turn off what is slow to emulate.
	vm up "$prefix-1" --mem 3G --icount --append 'mitigations=off norandmaps init_on_alloc=0' --data "$dir/opt.img"
}
migrate_on() { vm exec --timeout $MIGRATE_TIMEOUT "$prefix-1" "set -e; $*"; }
migrate_sql() {
	vm host psql "host=$(address 1) port=30432 user=postgres password=secret connect_timeout=120" -XqtAc "$1"
}
migrate_get() { # port and path; one curl retries, because each start of the rig takes CPU time from the machine
	vm host curl -sf --noproxy '*' -m 60 --retry 9999 --retry-delay 5 --retry-max-time $MIGRATE_TIMEOUT --retry-all-errors "http://$(address 1):$1"
}
migrate_uids() { kube get pods,pvc,pv,services,secrets,controllerrevisions --namespace shop -o 'jsonpath={.items[*].metadata.uid}'; }

# Emulation is too slow for the other packaged components.
k3s_install() {
	migrate_on 'echo "/dev/vdb /opt ext4 ro" >>/etc/fstab; mount /opt
		data=/var/lib/rancher/k3s
		mkdir -p $data/data/1/bin $data/agent/images
		ln -s /opt/programs/bin/* $data/data/1/bin
		ln -s $data/data/1 $data/data/current; ln -s 1/bin $data/data/cni
		ln -s /opt/programs/images/* $data/agent/images
		ldconfig -X /opt/programs/lib
		cp /opt/rig/k3s/k3s /usr/local/bin
		sh /opt/programs/install.sh server \
			--disable coredns,metrics-server,servicelb,traefik --disable-helm-controller --node-label database=here'
	on 1 'cat /etc/rancher/k3s/k3s.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/hosts.yaml"
}
k3s_applications() {
	kube create namespace shop
	kube create --validate=false --namespace shop -f tests/migrate/applications/shop.yaml
	migrate_get 8081/scratch >"$dir/scratch"
	kube wait --request-timeout=0 --timeout=${MIGRATE_TIMEOUT}s --namespace shop --for=condition=Ready pod/db-0
	eventually 600 migrate_sql 'CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id'
	migrate_on 'grep "^0::/kubepods.slice/.*/cri-containerd-.*scope" /proc/$(pgrep -ox postgres)/cgroup
		rm -r /var/lib/rancher/k3s/agent/images; sync'
	migrate_uids >"$dir/uids"
	echo 1000 >"$dir/rows"
}

migrate_lacks() { # pattern, script: fails if the script does, or if its output matches
	migrate_on "$2" >"$dir/output"
	if grep -E "$1" "$dir/output"; then return 1; fi
}
# With k3s's kubeconfig. Each call adds a row that the next one expects.
runs_alone() { # service, the other service
	[ "$(migrate_get 8081/scratch)" = "$(<"$dir/scratch")" ]
	eventually 900 migrate_sql 'SELECT 1'
	on 1 "systemctl is-active $1 && ! systemctl is-active $2"
	migrate_lacks overlap 'cat /var/lib/rancher/k3s/storage/*/starts'
	case $2 in
	k3s) migrate_lacks 'kubepods.slice|k3s.service|cri-containerd|/run/k3s|KUBE-|CNI-|FLANNEL|flannel|cni0' \
		'ps -eww -o cgroup; cat /proc/mounts; systemctl --type=scope; iptables-save; ip link' ;;
	coracle) migrate_lacks coracle 'cat /proc/mounts; ls /sys/fs/cgroup; nft list ruleset; ip link' ;;
	esac
	[ "$(migrate_sql 'SELECT count(*) FROM orders')" = "$(<"$dir/rows")" ]
	[ "$(migrate_uids)" = "$(<"$dir/uids")" ]
	kube create configmap "rows-$(<"$dir/rows")"
	migrate_sql 'INSERT INTO orders VALUES (0); SELECT count(*) FROM orders' >"$dir/rows"
}
until_step() { # prints a script that waits for the worker to reach this step, and fails if it ends elsewhere
	echo "is_at() { grep -Eqs \"\\\"step\\\":\\\"(\$1)\\\"\" /var/lib/coracle-migration/journal.json; }
		until is_at '$1|migrated|rolled-back|reverted'; do sleep 0.2; done
		is_at $1 || { cat /var/lib/coracle-migration/log; exit 1; }"
}
migrate_cut() {
	vm cut "$prefix-1"
	vm up "$prefix-1"
}
cut_at_step() {
	migrate_on "$(until_step "$1"); systemctl kill --signal STOP coracle-migrate; echo lost >/$1"
	migrate_cut
	on 1 "! grep -s lost /$1"
}

migrate_through_power_cuts() {
	migrate_on '/opt/coracle migrate --check; systemd-run /opt/coracle migrate --yes'
	cut_at_step stop-containers
	cut_at_step await-applications
	migrate_on "$(until_step migrated)"
	runs_alone coracle k3s
}
migrate_cleanly() { # service, the other service, flags
	migrate_on "/opt/coracle migrate --yes ${3:-}"
	runs_alone "$1" "$2"
	on 1 'tail -n1 /var/lib/rancher/k3s/storage/*/starts | grep -x clean'
}
migrate_finish() {
	migrate_on '/opt/coracle migrate --yes --finish'
	migrate_cut
	on 1 '[ ! -e /usr/local/bin/k3s ] && [ ! -e /var/lib/rancher/k3s/server/db ] && [ ! -e /var/lib/cni/networks/cbr0 ]'
	runs_alone coracle k3s
}

# Each depends on the one before it, and would wait for an hour.
migrate_story() { [ "$failed" != "$failed_before" ] || story "$@"; }
part_migrate() {
	local -x VMRIG_DIR=$rigs-migrate VMRIG_PACKAGES=$MIGRATE_PACKAGES
	local failed_before=$failed
	install_kubectl
	migrate_machine
	migrate_story "k3s's layout starts" k3s_install
	migrate_story "PostgreSQL runs on a claim, in a scope of systemd" k3s_applications
	migrate_story "a migration continues after two power cuts" migrate_through_power_cuts
	migrate_story "--revert starts k3s with the current rows" migrate_cleanly k3s coracle --revert
	migrate_story "a second migration stops PostgreSQL cleanly" migrate_cleanly coracle k3s
	migrate_story "--finish, and a power cut" migrate_finish
}

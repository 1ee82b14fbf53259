# shellcheck shell=bash disable=SC2154
# Volumes: PostgreSQL in a power cut, quotas on ext4 and XFS, NFS.

storage_kubectl() { vm host kubectl --kubeconfig "$dir/storage.yaml" "$@"; }
# shellcheck disable=SC2120 # backups.sh passes flags.
start_storage_node() { # flags
	on 1 "systemd-run --unit coracle coracle server --default-local-storage-path /storage $*"
	eventually 600 on 1 'test -s /etc/coracle/coracle.yaml'
	on 1 'cat /etc/coracle/coracle.yaml' | sed "s/127\.0\.0\.1/$(address 1)/" >"$dir/storage.yaml"
	eventually 600 storage_kubectl get serviceaccount default
}
claim_of() { echo "spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: $1}}}"; }
sql() { storage_kubectl exec db-0 -- psql -h /data -d postgres -qtAc "$1"; }
database() { # PostgreSQL of the test host, copied into the VM and mounted into the pod
	local programs=(/usr/lib/postgresql/*/bin)
	# The guest's loader searches only Debian's folders, whereas the host may prefer other copies of a library.
	LD_LIBRARY_PATH=/usr/lib/$(uname -m)-linux-gnu ldd "${programs[0]}"/{postgres,initdb,psql} | awk '/=>/ { sub("^/lib", "/usr/lib", $3); print $3 }' | sort -u |
		tar -chf "$dir/postgres.tar" --exclude=bitcode --exclude=man -T - /usr/{lib,share}/postgresql
	vm put "$prefix-1" "$dir/postgres.tar" /postgres.tar
	on 1 'tar -C / --skip-old-files -xf /postgres.tar && sync'
	storage_kubectl create --validate=false -f - <<-YAML
	---
	{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
	  volumeClaimTemplates: [{metadata: {name: data}, $(claim_of 1Gi)}],
	  template: {metadata: {labels: {app: db}}, spec: {securityContext: {runAsUser: 65534},
	    volumes: [{name: host, hostPath: {path: /}}],
	    containers: [{name: c, image: coracle.local/hello, imagePullPolicy: Never,
	      env: [{name: PATH, value: "${programs[0]}:/bin"}, {name: PGDATA, value: /data/pg}],
	      command: [sh, -c, "test -d /data/pg || initdb --no-locale; exec postgres -k /data"],
	      volumeMounts: [{name: data, mountPath: /data},
	        $(for path in usr usr/bin usr/lib usr/lib64 etc/passwd; do echo "{name: host, subPath: $path, mountPath: /${path#usr/}},"; done)]}]}}}}
	YAML
	eventually 600 sql 'SELECT 1'
	sql 'CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id'
	vm cut "$prefix-1"; vm up "$prefix-1"; start_storage_node
	eventually 600 sql 'SELECT 1'
	[ "$(sql 'SELECT count(*) FROM orders')" = 1000 ]
	storage_kubectl logs db-0 | grep 'automatic recovery'
	storage_kubectl delete statefulset db
}
pod_with() { # name, source of the volume at /v
	storage_kubectl create --validate=false -f - <<-YAML
	---
	{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 1,
	  volumes: [{name: v, $2}, {name: busybox, hostPath: {path: /bin/busybox}}],
	  containers: [{name: c, image: coracle.local/hello, imagePullPolicy: Never, command: [/busybox, sleep, "9999"],
	    volumeMounts: [{name: v, mountPath: /v}, {name: busybox, mountPath: /busybox}]}]}}
	YAML
	storage_kubectl wait "pod/$1" --for=condition=Ready --timeout=300s || { storage_kubectl get events; return 1; }
}
fill() { storage_kubectl exec "$1" -- /busybox dd if=/dev/zero of=/v/data bs=1M count="$2" conv=fsync 2>&1; } # pod, MiB
overflows() { # pod, MiB
	local size
	fill "$@" || true
	size=$(storage_kubectl exec "$1" -- /busybox stat -c %s /v/data)
	[ "$size" -gt 0 ] && [ "$size" -lt $(($2 << 20)) ]
}
quota() { # file system, options of its mkfs
	local name
	on 1 "truncate -s 320M /$1.img && mkfs.$* -q /$1.img && mount -m -o loop,prjquota /$1.img /storage"
	for name in "$1-a" "$1-b"; do pod_with "$name" "ephemeral: {volumeClaimTemplate: {$(claim_of 4Mi)}}"; done
	overflows "$1-a" 6
	fill "$1-b" 3
	storage_kubectl patch pvc "$1-a-v" -p '{"spec": {"resources": {"requests": {"storage": "8Mi"}}}}'
	storage_kubectl wait "pvc/$1-a-v" '--for=jsonpath={.status.capacity.storage}=8Mi' --timeout=300s
	fill "$1-a" 6
	overflows "$1-a" 10
	storage_kubectl events --for "pvc/$1-a-v" | grep ProvisioningSucceeded | grep -v 'not enforced'
	storage_kubectl delete pod "$1-a" "$1-b"
	eventually 300 on 1 '! ls /storage | grep pvc-'
}
quota_ext4() { quota ext4 -O quota,project; on 1 'umount -l /storage'; }
quota_xfs() { quota xfs; on 1 'xfs_quota -x -c "report -pN"' | awk '$4 > 0 { print "a limit is left:", $0; exit 1 }'; }
nfs_volume() {
	local name
	on 1 'mkdir /export && echo "/export *(rw,no_root_squash,no_subtree_check)" >/etc/exports && systemctl restart nfs-server'
	for name in writer reader; do pod_with $name "nfs: {server: $(address 1), path: /export}"; done
	fill writer 1
	[ "$(storage_kubectl exec reader -- /busybox stat -c %s /v/data)" = 1048576 ]
	storage_kubectl delete pod writer reader
	eventually 300 on 1 '! grep " nfs4 " /proc/mounts'
	on 1 'test -s /export/data'
}
nfs_version_3() {
	storage_kubectl create --validate=false -f - <<-YAML
	---
	{apiVersion: v1, kind: PersistentVolume, metadata: {name: three}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
	  nfs: {server: $(address 1), path: /export}, mountOptions: [nfsvers=3, nolock, soft, port=2049, mounthost=$(address 1), x-note]}}
	---
	{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: three},
	  spec: {storageClassName: "", volumeName: three, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
	YAML
	pod_with options 'persistentVolumeClaim: {claimName: three}'
	on 1 'grep "/var/lib/kubelet/pods/.*~nfs/three nfs .*vers=3.*soft,nolock" /proc/mounts'
	on 1 'printf "[nfsd]\nvers4=n\n" >>/etc/nfs.conf && systemctl restart nfs-server && systemctl stop rpc-statd'
	pod_with fallback "nfs: {server: $(address 1), path: /export}"
	on 1 'grep "~nfs/v nfs .*vers=3.*local_lock=none" /proc/mounts && systemctl is-active rpc-statd'
	fill fallback 1
	storage_kubectl delete pod options fallback
	eventually 300 on 1 '! grep "~nfs" /proc/mounts'
	on 1 'test -s /export/data'
}
part_storage() {
	vm up "$prefix-1" --mem 1536M
	vm put "$prefix-1" "$bin" /usr/local/bin/coracle
	story "a server with a storage folder of its own starts" start_storage_node
	story "PostgreSQL on local-path keeps its rows through a power cut" database
	story "on ext4 a volume holds what its claim requests, and grows" quota_ext4
	story "on XFS a volume holds what its claim requests, and grows" quota_xfs
	story "two pods share an NFS export, whose data stays" nfs_volume
	story "NFS 3 is mounted on request, and from a server without version 4" nfs_version_3
}

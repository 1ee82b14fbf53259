# shellcheck shell=bash disable=SC2154
# Volume backups with the freezer of cgroup v2, on XFS with reflinks and project quotas. It uses the functions of storage.sh.

start_backup_node() {
	on 1 'mount -m -o loop,prjquota /xfs.img /storage'
	start_storage_node --volume-backup /backups --snapshot-passphrase-file /passphrase --volume-backup-image restic:test
}
backup_node() {
	restic_image "$dir/restic.tar"
	vm put "$prefix-1" "$dir/restic.tar" /restic.tar
	on 1 'truncate -s 400M /xfs.img && mkfs.xfs -q /xfs.img && mkdir /backups && echo a long passphrase >/passphrase'
	start_backup_node
	on 1 'coracle images import /restic.tar && sync'
}
in_app() { storage_kubectl exec deployment/app -- /bin/busybox "$@"; }
app_is_ready() { storage_kubectl wait pod -l app=app --for=condition=Ready --timeout=5s && in_app test -s /v/z; }
# The large file does not fit a second time, and lies between two logs whose lengths differ by at most one line.
busy_backup() {
	local lines
	storage_kubectl create --validate=false -f - <<-YAML
	---
	{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, $(claim_of 240Mi)}
	---
	{apiVersion: apps/v1, kind: Deployment, metadata: {name: app}, spec: {selector: {matchLabels: {app: app}},
	  template: {metadata: {labels: {app: app}}, spec: {terminationGracePeriodSeconds: 1,
	    volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],
	    containers: [{name: c, image: "restic:test", volumeMounts: [{name: v, mountPath: /v}],
	      command: [/bin/busybox, sh, -c, "while :; do echo >>/v/a; echo >>/v/z; /bin/busybox usleep 100000; done"]}]}}}}
	YAML
	eventually 600 app_is_ready
	in_app dd if=/dev/zero of=/v/large bs=1M count=190 conv=fsync
	on 1 'coracle volume backup' | grep 'is consistent; its pods were paused for'
	in_app rm /v/large
	on 1 'coracle volume restore data --as trial && cd /storage/pvc-*_trial && test -s large'
	lines=$(on 1 'cd /storage/pvc-*_trial && echo $(($(wc -l <a) - $(wc -l <z)))')
	[ "$lines" = 0 ] || [ "$lines" = 1 ]
	storage_kubectl delete pvc trial
}
restore_with_quota() {
	in_app touch /v/newer
	eventually 300 on 1 '! ls /storage | grep _trial'
	on 1 'coracle volume restore data'
	vm cut "$prefix-1"; vm up "$prefix-1"; start_backup_node
	eventually 600 app_is_ready
	in_app test ! -e /v/newer -a -s /v/large
	in_app df -m /v | awk 'NR == 2 { print; exit $2 != 240 }'
	on 1 'test -e /storage/.replaced-*/newer && coracle volume release data --yes && coracle volume purge --all --yes && ! ls -A /storage | grep -v ^pvc-'
}
part_backups() {
	vm up "$prefix-1" --mem 1536M
	vm put "$prefix-1" "$bin" /usr/local/bin/coracle
	story "a server with backups to a folder starts" backup_node
	story "a busy volume that does not fit twice is backed up consistently by reflinks" busy_backup
	story "a restore survives a power cut, and keeps the quota and the replaced data" restore_with_quota
}

# shellcheck shell=bash disable=SC2154
# A machine that is prepared as a disk image.

image_is_prepared() {
	piped 1 sh -
	eventually 120 inside /readyz
	copy_kubeconfig
	kube create configmap original
	on 1 'sha256sum /var/lib/coracle/server/cluster.key /var/lib/coracle/server/agent-token >/root/original && coracle reset-identity --backup /dev/shm/identity.tar.gz'
	on 1 'cp /dev/shm/identity.tar.gz /root && ! systemctl is-active coracle && systemctl is-enabled coracle && sync'
}
copy_has_its_own_cluster() {
	vm cut "$prefix-1"; vm up "$prefix-1"
	eventually 300 inside /readyz
	copy_kubeconfig
	[ "$(on 1 'sha256sum --check /root/original 2>/dev/null | grep -c "FAILED$"')" = 2 ]
	{ kube get configmap original 2>&1 || true; } | grep NotFound
}
reset_is_undone() {
	on 1 'coracle reset-identity --backup /dev/shm/copy.tar.gz && tar -xzf /root/identity.tar.gz --keep-directory-symlink -C /var/lib/coracle'
	on 1 'systemctl start coracle'
	eventually 300 inside /readyz
	copy_kubeconfig
	kube get configmap original
}

part_image() {
	vm up "$prefix-1" --mem 768M
	serve
	story "reset-identity stops the service until the next boot" image_is_prepared
	story "the next boot creates a new cluster with new keys" copy_has_its_own_cluster
	story "the backup undoes the reset" reset_is_undone
}

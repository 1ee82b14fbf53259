# shellcheck shell=bash disable=SC2154 # `run` sets dir and packages.
# Machines with Debian's sshd and sudo. Each has its own network, mounts and host name. Its users, keys and packages are in overlays
# on a tmpfs, so the host gets none of them.

password='a b$c\d'
declare -A holder

on() { nsenter --target "${holder[$1]}" --net --mount --uts -- env --default-signal -i PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"; }

make_site() {
	local package
	mkdir "$dir/layers" "$dir/bin"
	mount -t tmpfs -o mode=755 tmpfs "$dir/layers"
	for package in "$packages"/*.deb; do dpkg-deb --extract "$package" "$dir/layers/packages"; done
	cp "$CORACLE_BIN" "$dir/bin/coracle"
	cp "$(command -v kubectl)" "$dir/bin/kubectl"
	ssh-keygen -q -t ed25519 -N '' -f "$dir/layers/user-key"
	ssh-keygen -q -t ed25519 -N '' -f "$dir/layers/host-key"
	printf '%s\n' "$password" >"$dir/password"
	ip link add br0 up type bridge
	ip address add 192.0.2.254/24 dev br0
}

# It runs inside the new namespaces.
boot() { # name
	local folder layer
	for folder in etc usr; do
		layer=$dir/layers/$1/$folder
		mkdir -p "$layer" "$layer.work"
		mount -t overlay -o "lowerdir=$dir/layers/packages/$folder:/$folder,upperdir=$layer,workdir=$layer.work" overlay "/$folder"
	done
	for folder in /home /opt /root /run /usr/local/bin /var/lib /var/log /var/tmp; do mount -t tmpfs -o mode=755 tmpfs $folder; done
	hostname "$1"
	rm -rf /etc/coracle /etc/systemd/system/coracle* /etc/resolv.conf /etc/machine-id /etc/environment
	touch /etc/resolv.conf
	echo "127.0.0.1 localhost $1 twin" >/etc/hosts
	openssl rand -hex 16 >/etc/machine-id
	allow_logins
	exec /usr/sbin/sshd -D -e
}

allow_logins() {
	# With an empty /run/coracle, an uninstallation would unload the kernel's AppArmor profile.
	mkdir -p /run/sshd /run/coracle/others
	id sshd >/dev/null 2>&1 || useradd --system sshd
	useradd --create-home --shell /bin/bash --password "$(openssl passwd -6 -in "$dir/password")" tester
	echo 'tester ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/tester
	cp "$dir/layers/user-key.pub" /etc/ssh/authorized_keys
	printf '%s\n' "HostKey $dir/layers/host-key" 'AuthorizedKeysFile /etc/ssh/authorized_keys' 'Port 22' 'Port 2222' 'UsePAM yes' 'Banner /etc/hosts' >/etc/ssh/sshd_config
	printf '%s\n' 'auth required pam_deny.so' 'account required pam_permit.so' 'session required pam_permit.so' >/etc/pam.d/sshd
}

# Makes the guest of tests/uml/run the machine "uml", at the address of the bridge.
adopt_guest() {
	cp -a "$dir/layers/packages/"{etc,usr} /
	allow_logins
	systemd-run --quiet --unit sshd --service-type notify /usr/sbin/sshd -D
	holder[uml]=1
}

make_machine() { # name, last number of its address
	dir=$dir unshare --net --mount --uts bash -ec "$(declare -f boot allow_logins); boot $1" >"$dir/$1.sshd" 2>&1 &
	holder[$1]=$!
	eventually grep -qs 'Server listening' "$dir/$1.sshd"
	ip link add "p$2" up master br0 type veth peer name eth0 netns "${holder[$1]}"
	on "$1" sh -ec "ip link set lo up; ip link set eth0 up; ip address add 192.0.2.$2/24 dev eth0; ip route add default via 192.0.2.254"
	set_data_dir "$1"
}

# The machines share the cgroups, whose names derive from the data directory. An uninstallation deletes this file.
set_data_dir() { on "$1" sh -ec "mkdir -p /etc/coracle/config.yaml.d; echo 'data-dir: $dir/$1' >/etc/coracle/config.yaml.d/data.yaml"; }

remove_machines() {
	local name
	for name in "${!holder[@]}"; do
		[ ! -d "$dir/$name" ] || on "$name" "$dir/bin/coracle" uninstall --yes --data-dir "$dir/$name" >/dev/null 2>&1 || true
	done
}

# shellcheck shell=bash disable=SC2154
# The parts of tests/run with the slow stories of CNI. $tools is set there.

flannel_version=v0.28.11

tools_for_flannel() {
	local folder=$tools/flannel-$flannel_version source copy
	PATH=$folder:$PATH
	[ ! -x "$folder/flanneld" ] || return 0
	mkdir -p "$folder"
	echo 'go 1.26.8' >"$folder/minimum"
	install_go "$folder/minimum"
	# The last release of the reference plug-ins that contains flannel's.
	CGO_ENABLED=0 GOBIN=$folder go install -trimpath github.com/containernetworking/plugins/plugins/meta/flannel@v0.9.1
	go mod download -C / "github.com/flannel-io/flannel@$flannel_version"
	source=$(go env GOMODCACHE)/github.com/flannel-io/flannel@$flannel_version
	copy=$folder/source
	rm -rf "$copy"
	cp -r --no-preserve=mode "$source" "$copy"
	cp "$copy/Documentation/kube-flannel.yml" "$folder"
	# Two backends that the story does not use need a cloud's SDK and a C compiler.
	sed -i '\#pkg/backend/\(tencentvpc\|udp\)"#d' "$copy/main.go"
	CGO_ENABLED=0 go build -C "$copy" -trimpath -o "$folder/install-conf" ./cmd/install_conf
	CGO_ENABLED=0 go build -C "$copy" -trimpath -ldflags '-s -w' -o "$folder/flanneld" .
	rm -rf "$copy"
}

part_flannel() { install_packages containernetworking-plugins; tools_for_flannel; stories --ignored --nocapture cni::flannel::; }
part_cilium() {
	[ -f /sys/fs/cgroup/unified/cgroup.procs ] || { echo "SKIPPED cilium: needs cgroup v1 with v2 at /sys/fs/cgroup/unified"; return; }
	use_binary
	tests/cilium/run
}
part_cni-kills() { install_packages containernetworking-plugins; stories --ignored --nocapture cni::kills::; }

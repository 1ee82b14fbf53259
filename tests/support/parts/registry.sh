# shellcheck shell=bash disable=SC2154
# The parts of tests/run for images that are pushed to the cluster. $tools is set there.

distribution_conformance=github.com/opencontainers/distribution-spec/conformance@v0.0.0-20260831232431-97274622c111

registry_checks() { # program in tests/registry
	local checks
	use_binary
	read -ra checks <<<"${CHECKS:-}"
	"tests/registry/$1" "${checks[@]}"
}

tools_for_registry-clients() {
	install_packages buildah podman skopeo
	install_kubectl
	install_go
	install_ko
	install_from_conda tilt tilt=0.36.3
	CGO_ENABLED=0 GOBIN=$tools/distribution-conformance go install -trimpath "$distribution_conformance"
	export PATH=$PATH:$tools/ko/bin:$tools/tilt/bin:$tools/distribution-conformance
}
part_registry-clients() { registry_checks clients; }

tools_for_push-faults() { install_packages skopeo; install_kubectl; }
part_push-faults() { registry_checks faults; }

# shellcheck shell=bash disable=SC2154
# The parts of tests/run for images that are pushed to the cluster. $tools is set there.

distribution_conformance=github.com/opencontainers/distribution-spec/conformance@v0.0.0-20260831232431-97274622c111

registry_checks() { # program in tests/registry
	local checks
	use_binary
	read -ra checks <<<"${CHECKS:-}"
	"tests/registry/$1" "${checks[@]}"
}

tools_for_short_registry-clients() {
	install_packages buildah skopeo
	install_kubectl
	install_go
	install_pinned distribution-conformance '' env CGO_ENABLED=0 "GOBIN=$tools/distribution-conformance" go install -trimpath "$distribution_conformance"
	PATH=$PATH:$tools/distribution-conformance
}
tools_for_registry-clients() {
	tools_for_short_registry-clients
	install_packages podman
	install_ko
	install_from_conda tilt tilt=0.36.3
	PATH=$PATH:$tools/tilt/bin
}
part_registry-clients() { registry_checks clients; }
short_registry-clients() { CHECKS='conformance skopeo buildah every-node' registry_checks clients; }

tools_for_push-faults() { install_packages skopeo; install_kubectl; }
part_push-faults() { registry_checks faults; }
# With more kills, the check requires that some of them hit a push, which depends on the machine's speed.
short_push-faults() { CHECKS='kills witness' KILLS=2 SEED=$(commit_seed) registry_checks faults; }

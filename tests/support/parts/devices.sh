# shellcheck shell=bash disable=SC2154
# The part of tests/run for device plug-ins of others and for kills during allocation. $tools is set there.

build_device_plugin() { # folder of a go.mod, module, package and manifest in the module, name
	local source
	install_go "$1/go.mod"
	CGO_ENABLED=0 go build -C "$1" -trimpath -ldflags '-s -w' -o "$DEVICE_PLUGINS/$5" "$2$3"
	source=$(go list -C "$1" -m -f '{{.Dir}}' "$2")
	install -m 644 "$source/$4" "$DEVICE_PLUGINS/$5.yaml"
}
build_device_plugins() {
	export DEVICE_PLUGINS=$tools/device-plugins
	build_device_plugin tests/device-plugins github.com/squat/generic-device-plugin '' \
		manifests/generic-device-plugin.yaml generic-device-plugin
	build_device_plugin tests/conformance k8s.io/kubernetes /test/images/sample-device-plugin \
		test/e2e/testing-manifests/sample-device-plugin/sample-device-plugin.yaml sample-device-plugin
}
part_devices() { build_device_plugins; stories --test-threads=1 --ignored --nocapture devices::; }

# shellcheck shell=bash disable=SC2154
# The part of tests/run for device plug-ins of others and for kills during allocation. $tools is set there.

build_device_plugin() { # folder of a go.mod, package
	install_go "$1/go.mod"
	go_quick build -C "$1" -ldflags '-s -w' -o "$DEVICE_PLUGINS/${2##*/}" "$2"
}
tools_for_devices() {
	. tests/conformance/go.sh
	export DEVICE_PLUGINS=$tools/device-plugins
	build_device_plugin tests/device-plugins github.com/squat/generic-device-plugin
	build_device_plugin tests/conformance k8s.io/kubernetes/test/images/sample-device-plugin
}
part_devices() { stories --test-threads=1 --ignored --nocapture devices::; }
short_devices() { DEVICE_ROUNDS=3 stories --test-threads=2 --ignored --nocapture devices::; }

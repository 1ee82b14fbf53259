# shellcheck shell=bash disable=SC2154
# The parts of tests/run that use the dashboard or the manual in a browser. $log and $tools are set there.

install_browser() {
	install_packages chromium fonts-inter fonts-dejavu-core
	install_node_modules browser playwright-core@1.66.1 axe-core@4.14.2
}

in_browser() { # arguments of node, which runs on the server of two hosts
	use_binary
	tests/hosts up "$log/hosts" 1 1
	local status=0
	HOSTS=$log/hosts NODE_PATH=$tools/browser/node_modules tests/hosts enter "$log/hosts" s1 node "$@" || status=$?
	tests/hosts down "$log/hosts"
	rm -rf "$log/hosts"
	return $status
}

test_in_browser() { count_node_tests in_browser --test-reporter=tap "$@"; } # options and the file of node's tests
count_node_tests() { # command that prints TAP
	local status=0
	"$@" >"$log/browser.tap" || status=$?
	cat "$log/browser.tap"
	awk '$2 == "pass" { good = $3 } $2 == "fail" || $2 == "cancelled" { bad += $3 } END { print good + 0 " passed, " bad + 0 " failed"; exit !good }' \
		"$log/browser.tap"
	return $status
}

tools_for_dashboard() { install_browser; install_kubectl; }
tools_for_dashboard-screenshots() { tools_for_dashboard; }
tools_for_dashboard-figures() { tools_for_dashboard; }
part_dashboard() { test_in_browser tests/dashboard/stories.cjs; }
short_dashboard() {
	test_in_browser --test-name-pattern='^(a person finds out why|a person types into a shell|a link works once)' tests/dashboard/stories.cjs
}
part_dashboard-screenshots() { in_browser tests/dashboard/screenshots.cjs target/dashboard; }
part_dashboard-figures() { in_browser tests/dashboard/figures.cjs; }

tools_for_diagnosis() { tools_for_dashboard; }
part_diagnosis() {
	tests/gateway-conformance/definitions >"$log/gateway-api.yaml"
	GATEWAY_API=$log/gateway-api.yaml test_in_browser tests/diagnosis/situations.cjs
}
short_diagnosis() { SITUATIONS='crash image-never env-secret large-memory class-missing selector ingress-service plain' part_diagnosis; }

tools_for_site() { install_browser; docs/site/build; }
part_site() { # options of node. In a network namespace, a page can load nothing from another host.
	NODE_PATH=$tools/browser/node_modules count_node_tests tests/hosts alone node --test-reporter=tap "$@" tests/manual/site.cjs
}
short_site() { PAGES='index.html guide/quick-start.html guide/backup.html' part_site --test-name-pattern='^phone'; }

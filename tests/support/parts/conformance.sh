# shellcheck shell=bash disable=SC2154
# The parts of tests/run that run upstream's tests. $log is set there; PROCS is the number of parallel tests.

conformance_names=tests/conformance/names.txt

tools_for_conformance() { install_kubectl; tests/conformance/build test; tests/conformance/build images; }
tools_for_conformance-node() { tools_for_conformance; }
tools_for_conformance-relayed() { tools_for_conformance; install_packages jq nftables; }
tools_for_conformance-ha() { tools_for_conformance; install_pyyaml; }
tools_for_conformance-ha-kills() { tools_for_conformance; }
tools_for_features-e2e() { tools_for_conformance; }
tools_for_network-policy-e2e() { tools_for_conformance; }

kill_leaders() { # folder of the hosts
	trap 'kill $!; exit 0' TERM
	while :; do
		sleep 120 & wait $!
		echo "== killed after $SECONDS s: $(tests/hosts kill-leader "$1" || true)"
	done
}

upstream_tests() { # one | five | five-with-kills | five-after-kill | five-relayed, then the selection for tests/conformance/run
	local cluster=$1 dir=$log/hosts cache client=a1 size=(3 2) killer='' status=0
	shift
	[ "$cluster" != one ] || { client=s1 size=(1 0); }
	use_binary
	cache=$(tests/conformance/build where)
	MIRROR=1 IMAGES=$cache/images/out/all.tar tests/hosts up "$dir" "${size[@]}"
	[ "$cluster" != five-relayed ] || tests/hosts separate "$dir"
	[ "$cluster" != five-after-kill ] || tests/hosts ready "$dir" "$(tests/hosts kill-leader "$dir")"
	# Through the API's Service, as pods connect: it routes to the servers that are up.
	sed 's#https://127.0.0.1:6443#https://10.43.0.1:443#' "$dir/s1/kubeconfig" >"$dir/service.kubeconfig"
	[ "$cluster" != five-with-kills ] || { kill_leaders "$dir" & killer=$!; }
	timeout 7200 tests/conformance/run "$dir/service.kubeconfig" "$@" --procs "${PROCS:-6}" --pod-timeout 90s \
		--in "$(tests/hosts netns "$dir" "$client")" --out "$log/$part-results" || status=$?
	[ -z "$killer" ] || { kill "$killer"; wait "$killer" || true; }
	[ "$cluster" != five-relayed ] || tests/hosts paths "$dir" relayed || status=$?
	tests/hosts down "$dir" || status=$?
	return $status
}

# All tests, or those that CONFORMANCE_NAMES lists, one in each line.
chosen_tests() { if [ -n "${CONFORMANCE_NAMES:-}" ]; then echo "$CONFORMANCE_NAMES"; else cat "$conformance_names"; fi >"$log/names"; }

# The commit selects among the names on standard input, except those that wait for minutes by design or load the machine.
sample_tests() { # how many
	local long='\[(Slow|Serial|Disruptive)\]|Probing container|CronJob|StatefulSet|Garbage collector|PublishOpenAPI|HPAScaleToZero|latency|500 podspec'
	grep -vE "$long" | awk -v seed="$(commit_seed)" 'BEGIN { srand(seed) } { printf "%.9f\t%s\n", rand(), $0 }' |
		sort | cut -f2- | sed -n "1,$1p" >"$log/names"
	echo "the seed $(commit_seed) selects:"
	cat "$log/names"
}
first_tests() { sed '/^# Beyond/,$d; /^#/d' "$conformance_names"; }
further_tests() { sed '1,/^# Beyond/d; /^#/d' "$conformance_names"; }
# Those that need a second node are in conformance-ha.
node_tests() { grep -F '[sig-node]' "$conformance_names"; }

part_conformance() { first_tests >"$log/names"; upstream_tests one --names "$log/names"; }
short_conformance() { first_tests | sample_tests 12; upstream_tests one --names "$log/names"; }
part_conformance-node() { node_tests >"$log/names"; upstream_tests one --names "$log/names"; }
short_conformance-node() { node_tests | sample_tests 6; upstream_tests one --names "$log/names"; }

part_conformance-relayed() { # the tests of sig-network, while no pair of nodes has a direct path
	chosen_tests
	grep -F '[sig-network]' "$log/names" >"$log/network-names"
	upstream_tests five-relayed --names "$log/network-names"
}
short_conformance-relayed() {
	CONFORMANCE_NAMES=$(grep -E 'intra-pod communication|a functioning NodePort service' "$conformance_names") PROCS=3 part_conformance-relayed
}

part_conformance-ha() { # a run of all tests replaces the files for the CNCF
	local submission=target/conformance-submission
	chosen_tests
	[ -n "${CONFORMANCE_NAMES:-}" ] || rm -rf "$submission"
	upstream_tests five --names "$log/names"
	[ -n "${CONFORMANCE_NAMES:-}" ] || tests/conformance/submission "$log/$part-results" "$(coracle_binary)" "$submission"
}
short_conformance-ha() { further_tests | sample_tests 8; PROCS=4 upstream_tests five --names "$log/names"; }
part_conformance-ha-kills() { chosen_tests; upstream_tests five-with-kills --names "$log/names"; }
# Some of upstream's tests fail if a kill closes their connection, so here it precedes them.
short_conformance-ha-kills() { grep -F '[sig-apps]' "$conformance_names" | sample_tests 4; PROCS=4 upstream_tests five-after-kill --names "$log/names"; }

select_feature_tests() {
	local focus
	tests/conformance/run /dev/null --focus . --dry-run | grep -vE '\[(Conformance|Alpha|Feature:OffByDefault)\]' >"$log/candidates"
	while read -r focus; do
		grep -P -e "$focus" "$log/candidates" || { echo "no test matches $focus" >&2; return 1; }
	done < <(sed '/^#/d; /^$/d' tests/conformance/features.txt) >"$log/features"
	if ! choom -n -997 true 2>/dev/null; then
		echo "without CAP_SYS_RESOURCE, leaving out the tests that expect a negative oom_score_adj"
		sed -i -E '/guaranteed qos - 1 container.* (cpu|mem) restart/d' "$log/features"
	fi
}
# The node serves a /var/log and a journal of its own, not those of this machine.
feature_tests() { PRIVATE='/run /var/log' CORACLE_ENABLE_SYSTEM_LOG_QUERY=true upstream_tests one --names "$1"; }
part_features-e2e() { select_feature_tests; feature_tests "$log/features"; }
short_features-e2e() { select_feature_tests; sample_tests 6 <"$log/features"; feature_tests "$log/names"; }

network_policy_tests='Netpol (NetworkPolicy between|\[LinuxOnly\]|API)'
part_network-policy-e2e() { upstream_tests five --focus "$network_policy_tests"; }
short_network-policy-e2e() {
	tests/conformance/run /dev/null --focus "$network_policy_tests" --dry-run | grep -F 'Netpol NetworkPolicy between' | sample_tests 2
	PROCS=2 upstream_tests five --names "$log/names"
}

tools_for_gateway-conformance() { install_kubectl; tests/gateway-conformance/build; }
# GATEWAY_RESULTS names the folder that keeps the log and the report.
part_gateway-conformance() { use_binary; tests/gateway-conformance/run "${GATEWAY_RESULTS:-target/gateway-conformance}"; }
short_gateway-conformance() { use_binary; tests/gateway-conformance/run "$log/$part-results" -run-test HTTPRouteMatching; }

tools_for_controller-runtime() { # it compiles the packages that most suites share, without linking one
	install_kubectl
	install_go tests/controller-runtime/go.mod
	. tests/conformance/go.sh
	go_quick list -C tests/controller-runtime -export -deps -test sigs.k8s.io/controller-runtime/pkg/client >/dev/null
}
part_controller-runtime() { use_binary; tests/controller-runtime/run "$log/$part-results" "$@"; }
short_controller-runtime() { part_controller-runtime pkg/client; }

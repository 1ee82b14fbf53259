# shellcheck shell=bash disable=SC2154
# The parts of tests/run that run upstream's tests. $log is set there; PROCS is the number of parallel tests.

conformance_names=tests/conformance/names.txt

tools_for_conformance() { tests/conformance/build test; tests/conformance/build images; }
tools_for_conformance-rotating() { tools_for_conformance; }
tools_for_conformance-node() { tools_for_conformance; }
tools_for_conformance-relayed() { tools_for_conformance; install_packages jq nftables; }

kill_leaders() { # folder of the hosts
	trap 'kill $!; exit 0' TERM
	while :; do
		sleep 120 & wait $!
		echo "== killed after $SECONDS s: $(tests/hosts kill-leader "$1" || true)"
	done
}

upstream_tests() { # one | five | five-with-kills | five-relayed, then the selection for tests/conformance/run
	local cluster=$1 dir=$log/hosts cache client=a1 size=(3 2) killer='' status=0
	shift
	[ "$cluster" != one ] || { client=s1 size=(1 0); }
	use_binary
	install_kubectl
	tools_for_conformance
	cache=$(tests/conformance/build where)
	MIRROR=1 IMAGES=$cache/images/out/all.tar tests/hosts up "$dir" "${size[@]}"
	[ "$cluster" != five-relayed ] || tests/hosts separate "$dir"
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

part_conformance() {
	sed '/^# Beyond/,$d' "$conformance_names" >"$log/names"
	upstream_tests one --names "$log/names"
}
part_conformance-node() { # the tests of sig-node; those that need a second node are in conformance-ha
	grep -F '[sig-node]' "$conformance_names" >"$log/names"
	upstream_tests one --names "$log/names"
}
part_conformance-relayed() { # the tests of sig-network, while no pair of nodes has a direct path
	chosen_tests
	grep -F '[sig-network]' "$log/names" >"$log/network-names"
	upstream_tests five-relayed --names "$log/network-names"
}
part_conformance-rotating() { # a twentieth of the other tests: the next one each time that this part has its turn
	local slice=$(($(completed_rotations) % 20))
	sed '1,/^# Beyond/d; /^#/d' "$conformance_names" | awk -v slice=$slice 'NR % 20 == slice' >"$log/names"
	PROCS=${PROCS:-4} upstream_tests five --names "$log/names"
}
part_conformance-ha() { # a run of all tests replaces the files for the CNCF
	local submission=target/conformance-submission
	chosen_tests
	[ -n "${CONFORMANCE_NAMES:-}" ] || { install_pyyaml; rm -rf "$submission"; }
	upstream_tests five --names "$log/names"
	[ -n "${CONFORMANCE_NAMES:-}" ] || tests/conformance/submission "$log/$part-results" "$(coracle_binary)" "$submission"
}
part_conformance-emulated() { # the API tests of the emulated release's own kit, after an upgrade that is not finalized
	local dir=$log/hosts kit=$log/previous-kit
	use_binary
	use_previous_binary "$emulated_release"
	install_kubectl
	mkdir -p "$kit"
	git archive "$emulated_release" tests | tar -x -C "$kit"
	"$kit/tests/conformance/build" test
	CORACLE_BIN=$PREVIOUS_BIN tests/hosts up "$dir" 1 1
	# The agent keeps the previous release.
	tests/hosts stop "$dir" s1
	tests/hosts start "$dir" s1
	tests/hosts ready "$dir" s1
	tests/hosts enter "$dir" s1 "$CORACLE_BIN" upgrade --status --config /dev/null --data-dir "$dir/s1/data" | grep 'when the cluster version rises'
	timeout 3600 "$kit/tests/conformance/run" "$dir/kubeconfig" --rung 1 --procs "${PROCS:-6}" \
		--in "$(tests/hosts netns "$dir" s1)" --out "$log/$part-results"
}
part_conformance-ha-kills() { chosen_tests; upstream_tests five-with-kills --names "$log/names"; }
part_features-e2e() {
	local focus
	tests/conformance/run /dev/null --focus . --dry-run | grep -vE '\[(Conformance|Alpha|Feature:OffByDefault)\]' >"$log/candidates"
	while read -r focus; do
		grep -P -e "$focus" "$log/candidates" || { echo "no test matches $focus" >&2; return 1; }
	done < <(sed '/^#/d; /^$/d' tests/conformance/features.txt) >"$log/names"
	if ! choom -n -997 true 2>/dev/null; then
		echo "without CAP_SYS_RESOURCE, leaving out the tests that expect a negative oom_score_adj"
		sed -i -E '/guaranteed qos - 1 container.* (cpu|mem) restart/d' "$log/names"
	fi
	# The node serves a /var/log and a journal of its own, not those of this machine.
	PRIVATE='/run /var/log' CORACLE_ENABLE_SYSTEM_LOG_QUERY=true upstream_tests one --names "$log/names"
}
part_network-policy-e2e() { upstream_tests five --focus 'Netpol (NetworkPolicy between|\[LinuxOnly\]|API)'; }
part_gateway-conformance() { # GATEWAY_RESULTS names the folder that keeps the log and the report
	use_binary
	install_kubectl
	tests/gateway-conformance/run "${GATEWAY_RESULTS:-target/gateway-conformance}"
}
part_controller-runtime() { use_binary; tests/controller-runtime/run "$log/$part-results"; }

# shellcheck shell=bash disable=SC2154,SC2034
# The slow parts of `tests/run --ci`, of which a run has one turn. $log is set in tests/run.

# With the tests, the linters and the first build of its tools, each turn must fit 70 minutes on two slow cores.
turns=(conformance clients conformance-rotating volumes 'security doc' 'dashboard flannel')
# Of the default parts and the linters, these run only in their turn.
only_in_turn='security|doc'
tool_builders=()

# In UTC. Unlike the clock, the commit selects the same tests when a run is repeated.
commit_day() { echo $(($(git log -1 --no-show-signature --format=%ct 2>/dev/null || date +%s) / 86400)); }
current_turn() { echo "${turns[$(commit_day) % ${#turns[@]}]}"; }
completed_rotations() { echo $(($(commit_day) / ${#turns[@]})); }

# Runs `tools_for_PART` of each part that has one, on the processor time that the build and the tests leave unused. This only fills
# caches: the part calls the same function again, and reports its failure.
start_tool_builds() { # parts
	local name
	# A process group of its own, so that one signal also reaches the compilers.
	set -m
	(
		set +m
		chrt --idle --pid 0 $BASHPID
		for name; do if declare -F "tools_for_$name"; then "tools_for_$name"; fi; done
	) >>"$log/tools.log" 2>&1 </dev/null &
	tool_builders+=($!)
	set +m
}

wait_for_tool_builds() {
	local start=$SECONDS pid
	[ ${#tool_builders[@]} != 0 ] || return 0
	echo "== tools"
	for pid in "${tool_builders[@]}"; do
		wait "$pid" || { tail -n 5 "$log/tools.log"; echo "the tools are incomplete; their parts will retry"; }
	done
	tool_builders=()
	echo "== tools: waited $((SECONDS - start)) s"
}

stop_tool_builds() { [ ${#tool_builders[@]} = 0 ] || kill -- "${tool_builders[@]/#/-}" 2>/dev/null || true; }

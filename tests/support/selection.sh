# shellcheck shell=bash disable=SC2154
# Which slow parts `tests/run --ci` runs. $tools is set in tests/run.

slow_parts=tests/support/slow-parts.txt
# No slow part starts unless its estimate ends within this time, which leaves a margin below the budget of 70 minutes.
ci_minutes=${CI_MINUTES:-65}
# Whatever has changed, the commit's date adds one of these.
turns=(conformance modern-linux clients conformance-rotating volumes 'doc site optimized' 'dashboard flannel')
# For each part, the commit since which its files have not been tested in CI on this machine.
untested_since=$tools/untested-since
# The parts that have passed on this machine, whose tools are therefore built.
with_tools=$tools/built

# In UTC. Unlike the clock, the commit selects the same tests when a run is repeated.
commit_time() { git log -1 --no-show-signature --format=%ct 2>/dev/null || date +%s; }
commit_day() { echo $(($(commit_time) / 86400)); }
completed_rotations() { echo $(($(commit_day) / ${#turns[@]})); }

slow_rows() { sed '/^#/d; /^$/d' "$slow_parts"; }
is_ancestor() { [ -n "$1" ] && git merge-base --is-ancestor "$1" HEAD 2>/dev/null; }
recorded_commit() { is_ancestor "$(cat "$untested_since/$1" 2>/dev/null)" && cat "$untested_since/$1"; } # part

# The commit before the change: CI_BASE, or else the last one that is twelve hours older than the newest.
change_base() {
	if is_ancestor "${CI_BASE:-}"; then echo "$CI_BASE"; return; fi
	git rev-list -1 --before="@$(($(commit_time) - 12 * 3600))" HEAD | grep . || git hash-object -t tree /dev/null
}

# Prints the parts whose files have changed, and then today's turn. The more of a part's files have changed, the earlier it comes.
due_parts() {
	local base name paths since changed
	base=$(change_base)
	{
		slow_rows | while read -r name _ _ paths; do
			read -ra paths <<<"$paths"
			since=$(recorded_commit "$name" || echo "$base")
			changed=$(git diff --name-only "$since" -- "${paths[@]}" ':!tests/*.md' | wc -l)
			[ "$changed" = 0 ] || echo "$((changed * 10000 / $(git ls-files -- "${paths[@]}" | wc -l))) $name"
		done | sort --stable --numeric-sort --reverse | cut -d' ' -f2
		xargs -n1 <<<"${turns[$(commit_day) % ${#turns[@]}]}"
	} | awk '!seen[$0]++'
}

fits_budget() { # part
	local minutes first_build
	read -r _ minutes first_build _ < <(slow_rows | grep "^$1 ")
	[ -e "$with_tools/$1" ] || minutes=$((minutes + first_build))
	[ $((SECONDS / 60 + minutes)) -lt "$ci_minutes" ]
}

record_pass() { # part
	slow_rows | grep "^$1 " >/dev/null || return 0
	mkdir -p "$untested_since" "$with_tools"
	touch "$with_tools/$1"
	# Outside CI, the caller may have selected another binary or fewer tests.
	[ -z "$ci" ] || git rev-parse HEAD >"$untested_since/$1"
}

# A part stays due until it has passed, also when later commits do not concern it.
keep_due() { # part
	mkdir -p "$untested_since"
	recorded_commit "$1" >/dev/null || change_base >"$untested_since/$1"
}

# A linter: every part is in the table or has a reason to be absent, and every path in the table exists.
part_selection() {
	local name paths path expected listed
	expected=$(all_parts | grep -vxFf <(printf '%s\n' "${defaults[@]}" "${linters[@]}" | grep -vx doc) | sort)
	listed=$({ slow_rows | cut -d' ' -f1; sed -n 's/^# never: \([^.]*\)\..*/\1/p' "$slow_parts" | xargs -n1; } | sort)
	diff <(echo "$expected") <(echo "$listed") || fail "the parts of tests/run (<) differ from those of $slow_parts (>)"
	for name in $(xargs <<<"${turns[*]}"); do
		slow_rows | grep "^$name " >/dev/null || fail "the turn $name has no row in $slow_parts"
	done
	while read -r name _ _ paths; do
		read -ra paths <<<"$paths"
		for path in "${paths[@]}"; do
			[ -n "$(git ls-files -- "$path")" ] || fail "$slow_parts: no file matches $path in the row $name"
		done
	done < <(slow_rows)
}

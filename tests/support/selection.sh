# shellcheck shell=bash disable=SC2154
# Which slow parts `tests/run --ci` runs. $tools is set in tests/run.

slow_parts=tests/support/slow-parts.txt
# No slow part starts unless its estimate ends within this time. CI is cut off at 90 minutes.
ci_minutes=${CI_MINUTES:-70}
# Whatever has changed, the commit's date adds one of these.
turns=(conformance modern-linux clients conformance-rotating volumes 'doc site optimized' 'dashboard flannel')
# For each part, the commit at which it last passed in CI on this machine. A record also shows that the part's tools are built.
passes=$tools/passed

# In UTC. Unlike the clock, the commit selects the same tests when a run is repeated.
commit_time() { git log -1 --no-show-signature --format=%ct 2>/dev/null || date +%s; }
commit_day() { echo $(($(commit_time) / 86400)); }
completed_rotations() { echo $(($(commit_day) / ${#turns[@]})); }

slow_rows() { sed '/^#/d; /^$/d' "$slow_parts"; }
is_ancestor() { [ -n "$1" ] && git merge-base --is-ancestor "$1" HEAD 2>/dev/null; }

# The commit before the change: CI_BASE, or else the last one that is twelve hours older than the newest.
change_base() {
	if is_ancestor "${CI_BASE:-}"; then echo "$CI_BASE"; return; fi
	git rev-list -1 --before="@$(($(commit_time) - 12 * 3600))" HEAD | grep . || git hash-object -t tree /dev/null
}

# Prints the parts whose files have changed, and then today's turn. A part that has passed here is compared with that commit, so it
# stays due until it has had time to run. The more of a part's files have changed, the earlier it comes.
due_parts() {
	local base name paths since changed
	base=$(change_base)
	{
		slow_rows | while read -r name _ _ paths; do
			read -ra paths <<<"$paths"
			since=$(cat "$passes/$name" 2>/dev/null || true)
			is_ancestor "$since" || since=$base
			changed=$(git diff --name-only "$since" -- "${paths[@]}" ':!tests/*.md' | wc -l)
			[ "$changed" = 0 ] || echo "$((changed * 10000 / $(git ls-files -- "${paths[@]}" | wc -l))) $name"
		done | sort --stable --numeric-sort --reverse | cut -d' ' -f2
		xargs -n1 <<<"${turns[$(commit_day) % ${#turns[@]}]}"
	} | awk '!seen[$0]++'
}

fits_budget() { # part
	local minutes first_build
	read -r _ minutes first_build _ < <(slow_rows | grep "^$1 ")
	[ -e "$passes/$1" ] || minutes=$((minutes + first_build))
	[ $((SECONDS / 60 + minutes)) -lt "$ci_minutes" ]
}

record_pass() { # part
	slow_rows | grep "^$1 " >/dev/null || return 0
	mkdir -p "$passes"
	git rev-parse HEAD >"$passes/$1"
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

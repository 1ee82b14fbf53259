# shellcheck shell=bash disable=SC2154
# Which short forms can run on this machine, and which are due. $tools is set in install.sh.

slow_parts_table=tests/support/slow-parts.txt
# For each part, the commit since which its short form has not passed on this machine.
untested_since=$tools/untested-since
# For each cache that has been built on this machine, the checksum of the pins that it was built from.
built_caches=$tools/built-caches

# Unlike the clock, the commit selects the same tests when a run is repeated.
commit_seed() { echo $((0x$({ git rev-parse HEAD 2>/dev/null || cat Cargo.lock; } | sha256sum | cut -c1-8) % 999999 + 1)); }

table_rows() { sed -n "s/^$1  *//p" "$slow_parts_table"; } # cache | part
row() { table_rows "$1" | awk -v name="$2" '$1 == name { $1 = ""; print }'; } # cache | part, name
caches_of() { row part "$1" | awk '{ gsub(",", " ", $1); print $1 }'; } # part
short_parts() {
	local name
	for name in $(slow_parts); do
		if is_function "short_$name"; then echo "$name"; fi
	done
}

pins_of() { # cache
	local paths
	read -ra paths < <(row cache "$1")
	{ git ls-files --stage -- "${paths[@]}"; echo "$previous_release"; } | sha256sum
}
has_caches() { # part
	local cache
	for cache in $(caches_of "$1"); do
		[ "$(cat "$built_caches/$cache" 2>/dev/null)" = "$(pins_of "$cache")" ] || return 1
	done
}

is_ancestor() { [ -n "$1" ] && git merge-base --is-ancestor "$1" HEAD 2>/dev/null; }
recorded_commit() { is_ancestor "$(cat "$untested_since/$1" 2>/dev/null)" && cat "$untested_since/$1"; } # part
# The commit before the change: CI_BASE, or else the last one that is twelve hours older than the newest.
change_base() {
	local newest
	if is_ancestor "${CI_BASE:-}"; then echo "$CI_BASE"; return; fi
	newest=$(git log -1 --no-show-signature --format=%ct)
	git rev-list -1 --before="@$((newest - 12 * 3600))" HEAD | grep . || git hash-object -t tree /dev/null
}

# A part without a row concerns every file.
is_due() { # part
	local paths=()
	read -ra paths < <(row part "$1") || true
	! git diff --quiet "$(recorded_commit "$1" || change_base)" -- "${paths[@]:1}" ':!tests/*.md'
}

# A part stays due until it has passed, also when later commits do not concern it.
keep_due() { # part
	mkdir -p "$untested_since"
	recorded_commit "$1" >/dev/null || change_base >"$untested_since/$1"
}

record_caches() { # part that has passed
	local cache
	mkdir -p "$built_caches"
	for cache in $(caches_of "$1"); do pins_of "$cache" >"$built_caches/$cache"; done
}
record_pass() { # part
	mkdir -p "$untested_since"
	git rev-parse HEAD >"$untested_since/$1"
}

# A linter: every slow part has a short form or a reason, and the table names only what exists.
part_selection() {
	local name caches cache paths path
	diff <(slow_parts | sort) <({ short_parts; table_rows never | cut -d' ' -f1; } | sort) ||
		fail "each slow part (<) needs either a function short_PART or a row \"never\" in $slow_parts_table (>)"
	while read -r name caches _; do
		is_function "short_$name" || fail "$slow_parts_table: $name is no part with a short form"
		for cache in ${caches//,/ }; do
			[ -n "$(row cache "$cache")" ] || fail "$slow_parts_table: the cache $cache of $name has no row"
		done
	done < <(table_rows part)
	while read -ra paths; do
		for path in "${paths[@]}"; do
			[ -n "$(git ls-files -- "$path")" ] || fail "$slow_parts_table: no file matches $path"
		done
	done < <(table_rows part | awk '{ $1 = $2 = ""; print }'; table_rows cache | awk '{ $1 = ""; print }')
}

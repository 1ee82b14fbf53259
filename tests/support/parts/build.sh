# shellcheck shell=bash disable=SC2154
# The parts of tests/run that compile. $log is set there.

# Runs a cargo command on the whole workspace without compiling the dependencies again: they come from the release build. The
# workspace's own crates are unoptimized and keep their assertions. Final artifacts go to target/tests, so that the
# unoptimized binary does not replace the release binary.
cargo_for_tests() { # command, its arguments
	local command=$1
	shift
	cargo_for_selected_tests "$command" --workspace "$@"
}
cargo_for_selected_tests() { # command, its arguments with the packages
	local command=$1 name setting options=(--config "build.build-dir='$PWD/target'" --target-dir target/tests)
	local units=(codegen-units=256 incremental=true)
	shift
	# A fresh clone is compiled once, so the records for the next build would only cost time and disk space.
	[ -z "${CI:-}" ] || units=(codegen-units=4)
	for name in coracle $(sed -n 's/^\(coracle-[a-z0-9-]*\) = { path.*/\1/p' Cargo.toml); do
		for setting in opt-level=0 "${units[@]}" debug-assertions=true overflow-checks=true strip=\"debuginfo\"; do
			options+=(--config "profile.release.package.$name.$setting")
		done
	done
	cargo "$command" "${options[@]}" --locked --release "$@"
}

# Builds all test programs, once in a run. With --package, cargo would select other features and rebuild dependencies.
compile_tests() {
	[ ! -e "$log/programs.json" ] || return 0
	[ -z "${COMPILED_PROGRAMS:-}" ] || { cp "$COMPILED_PROGRAMS" "$log/programs.json"; return; }
	cargo_for_tests test --no-run --tests --message-format=json-render-diagnostics >"$log/programs.partial" &&
		mv "$log/programs.partial" "$log/programs.json"
}

# Prints the path of a test program.
test_program() { executable "$1" True; } # the file of its main function
executable() { # the file of its main function; True for a test program, False for another
	compile_tests || return
	python3 -c 'import json, sys
for message in map(json.loads, sys.stdin):
    if message.get("executable") and message["target"]["src_path"] == sys.argv[1] and str(message["profile"]["test"]) == sys.argv[2]:
        print(message["executable"])' "$PWD/$1" "$2" <"$log/programs.json" | grep .
}

# Prints the folder of its package and the path of each program with unit tests.
unit_programs() {
	compile_tests || return
	python3 -c 'import json, os, sys
for message in map(json.loads, sys.stdin):
    if message.get("executable") and message["profile"]["test"] and message["target"]["kind"] in (["lib"], ["bin"]):
        print(os.path.dirname(message["manifest_path"]), message["executable"], sep="\t")' <"$log/programs.json" | sort | grep .
}

# Exports CORACLE_BIN. Unless the caller has set it, it is a build of the current sources.
use_binary() {
	if [ -z "${CORACLE_BIN:-}" ] && [ -n "$unoptimized" ]; then
		CORACLE_BIN=$(executable src/main.rs False) || return
	elif [ -z "${CORACLE_BIN:-}" ] && [ ! -e "$log/built" ]; then
		cargo build --locked --release --package coracle || return
		touch "$log/built"
	fi
	CORACLE_BIN=$(coracle_binary)
	export CORACLE_BIN
	echo "$CORACLE_BIN" >"$log/binary"
}
use_release_binary() { unoptimized='' use_binary; }

part_build() {
	use_release_binary
	ls -l "$CORACLE_BIN"
	! ldd "$CORACLE_BIN" 2>&1 | grep -q '=>' || fail "the binary is not static"
	[ ! -e "$log/built" ] || ! grep -qF .symtab <<<"$(readelf -S "$CORACLE_BIN")" || fail "the binary is not stripped"
}

part_compile() { compile_tests; }

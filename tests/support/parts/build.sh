# shellcheck shell=bash disable=SC2154
# The parts of tests/run that compile. $run is set there.

# Huge pages save the compiler up to a tenth of its time. Other programs must not inherit the setting, because tests measure memory.
cargo_with_huge_pages() { MALLOC_CONF=thp:always,metadata_thp:always cargo "$@"; }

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
	cargo_with_huge_pages "$command" "${options[@]}" --locked --release "$@"
}

# Builds all test programs, once in a run. With --package, cargo would select other features and rebuild dependencies.
compile_tests() (
	flock 9
	[ ! -e "$run/programs.json" ] || return 0
	[ -z "${COMPILED_PROGRAMS:-}" ] || { cp "$COMPILED_PROGRAMS" "$run/programs.json"; return; }
	targets=(--tests)
	# Clippy contains the compiler, so linting adds little to this build. A run of its own would analyse every crate again.
	if [ -n "${LINT_WHILE_COMPILING:-}" ]; then
		require_cargo_command clippy
		export RUSTC_WORKSPACE_WRAPPER=clippy-driver CARGO_BUILD_WARNINGS=deny
		targets=(--all-targets --keep-going)
	fi
	cargo_for_tests build "${targets[@]}" --message-format=json-render-diagnostics >"$run/programs.partial" &&
		mv "$run/programs.partial" "$run/programs.json"
) 9>"$run/programs.lock"

# Prints the path of a test program.
test_program() { # the file of its main function
	compile_tests || return
	python3 -c 'import json, sys
for message in map(json.loads, sys.stdin):
    if message.get("executable") and message["target"]["src_path"] == sys.argv[1] and message["profile"]["test"]:
        print(message["executable"])' "$PWD/$1" <"$run/programs.json" | grep .
}

# Prints the main file, the package's folder and the path of each program with unit tests.
unit_programs() {
	compile_tests || return
	python3 -c 'import json, os, sys
for message in map(json.loads, sys.stdin):
    if message.get("executable") and message["profile"]["test"] and message["target"]["kind"] in (["lib"], ["bin"]):
        print(os.path.relpath(message["target"]["src_path"]), os.path.dirname(message["manifest_path"]), message["executable"], sep="\t")' <"$run/programs.json" | sort | grep .
}

# Exports CORACLE_BIN. Unless the caller has set it, it is the release build of the current sources.
use_binary() {
	if [ -z "${CORACLE_BIN:-}" ] && [ ! -e "$run/built" ]; then
		cargo_with_huge_pages build --locked --release --package coracle || return
		touch "$run/built"
	fi
	CORACLE_BIN=$(coracle_binary)
	export CORACLE_BIN
}

part_build() {
	use_binary
	ls -l "$CORACLE_BIN"
	! ldd "$CORACLE_BIN" 2>&1 | grep -q '=>' || fail "the binary is not static"
	[ ! -e "$run/built" ] || ! grep -qF .symtab <<<"$(readelf -S "$CORACLE_BIN")" || fail "the binary is not stripped"
}

part_compile() { compile_tests; }

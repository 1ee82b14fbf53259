# shellcheck shell=bash disable=SC2154
# The parts of tests/run that are scripts. $log and $tools are set there.

tools_for_growth() { install_kubectl; install_pyyaml; }
pairs() { tools_for_growth; use_binary; tests/fuzz/pairs/run "$@"; }
sample_of_pairs() { # count, more options
	echo "tests/fuzz/pairs/run --seed $(commit_seed) --count $*"
	pairs --seed "$(commit_seed)" --count "$@"
}
part_growth() { step pairs --quick; sample_of_pairs 500; }
short_growth() { sample_of_pairs 10 --untimed; }

# No target has this name, so the call only builds the program that counts coverage. The libraries stay for the next fresh clone.
tools_for_fuzz-long() { export CARGO_TARGET_DIR=$tools/fuzz; tests/fuzz/long 0 none >/dev/null; }
part_fuzz-long() { tests/fuzz/long 20; }
# These targets have no worst cases, whose growth the search would time.
short_fuzz-long() { tests/fuzz/long 4 netlink spdy websocket discovery protobuf; }

tools_for_quickstart() { install_kubectl; }
part_quickstart() { # the README's first command, on a machine that is a network namespace
	local hosts=$log/hosts dir=$log/hosts/s1 status=0 name
	# Without a URL, install.sh takes the release build of the checkout.
	if [ -n "${CORACLE_BIN:-}" ]; then
		name=coracle-linux-$(dpkg --print-architecture)
		install -D "$CORACLE_BIN" "$log/release/$name"
		(cd "$log/release" && sha256sum "$name" >"$name.sha256")
		export INSTALL_CORACLE_URL=$log/release
	fi
	use_binary
	NETWORK=10.78.0 tests/hosts add "$hosts" s1
	export INSTALL_CORACLE_BIN_DIR=$dir/bin INSTALL_CORACLE_SYSTEMD_DIR=$dir/systemd CORACLE_DATA_DIR=$dir/data
	export CORACLE_KUBECONFIG_OUTPUT=$dir/coracle.yaml CORACLE_CONFIG_FILE=/dev/null
	tests/hosts enter "$hosts" s1 ./install.sh --quickstart || status=$?
	tests/hosts enter "$hosts" bridge curl -sSf --noproxy '*' --max-time 10 http://10.78.0.1/ | grep web- || status=$?
	"$dir/bin/coracle" uninstall --yes --data-dir "$dir/data" || status=$?
	[ ! -e "$dir/data" ] || { echo "uninstall left $dir/data"; status=1; }
	if [ $status = 0 ]; then echo "1 passed, 0 failed"; else echo "0 passed, 1 failed"; fi
	return $status
}

tools_for_cargo-install() { tools_for_quickstart; }
part_cargo-install() { # the quick start with a binary that was built without .cargo/config.toml, from the last commit
	(cd "$log" && cargo install --locked --root "$log/cargo" --git "file://$checkout" --rev "$(git -C "$checkout" rev-parse HEAD)" coracle)
	CORACLE_BIN=$log/cargo/bin/coracle part_quickstart
}

tools_for_release() { tests/release/run --prepare; }
part_release() { use_binary; tests/release/run "$@"; }
short_release() {
	part_release checksums_and_signatures_cover_every_file the_packages_have_the_binary_and_the_services \
		the_piped_quick_start_prints_commands_that_work tampered_downloads_install_nothing
}

tools_for_soak() { install_kubectl; build_benchmark load; }
part_soak() { use_binary; tests/benchmarks/figures soak 5; }
short_soak() { use_binary; tests/benchmarks/figures churn; }

tools_for_node-add() { tests/node-add/run --prepare; }
part_node-add() { use_binary; tests/node-add/run; }
short_node-add() { use_binary; tests/node-add/run basics; }

tools_for_cloud() { install_go tests/cloud/go.mod; tests/cloud/run --prepare; }
part_cloud() { step short_cloud; . tests/conformance/go.sh; go_quick vet -C tests/cloud .; }
short_cloud() { use_binary; tests/cloud/run; }

part_vm() { use_binary; tests/vm/run; }

install_ko() {
	install_go_program ko github.com/google/ko 0.18.1
	PATH=$tools/ko/bin:$PATH
}
install_image_builders() { install_packages buildah docker-registry umoci mmdebstrap jq openssl tzdata; install_kubectl; }
tools_for_real-images() { # each check builds its images, so that CHECKS also selects among those
	install_image_builders
	require_program mvn "install Maven 3.10"
	version_at_least "$(jlink --version 2>/dev/null)" 25 || fail "needs the programs of JDK 25 or later in PATH"
	install_go tests/real-images/ko/go.mod
	install_ko
}
part_real-images() {
	local checks
	use_binary
	read -ra checks <<<"${CHECKS:-}"
	tests/real-images/run "${checks[@]}"
}
tools_for_short_real-images() { install_image_builders; tests/real-images/run --prepare buildah umoci nginx; }
short_real-images() { CHECKS='buildah-pulled buildah-volume umoci nginx' part_real-images; }

# shellcheck shell=bash disable=SC2154
# The parts of tests/run that are scripts. $log and $tools are set there.

pairs() { install_kubectl; install_pyyaml; use_binary; tests/fuzz/pairs/run "$@"; }
part_growth() { step pairs --quick; pairs --count 500 --seed "$(commit_day)"; }
part_fuzz-long() { tests/fuzz/long 20; }

part_quickstart() { # the README's first command, on a machine that is a network namespace
	local host=cqs$$ dir=$log/$part status=0 name
	[ -z "$unoptimized" ] || use_binary
	# Without a URL, install.sh takes the release build of the checkout.
	if [ -n "${CORACLE_BIN:-}" ]; then
		name=coracle-linux-$(dpkg --print-architecture)
		install -D "$CORACLE_BIN" "$dir/release/$name"
		(cd "$dir/release" && sha256sum "$name" >"$name.sha256")
		export INSTALL_CORACLE_URL=$dir/release
	fi
	use_binary
	install_kubectl
	printf '%s\n' "$host" "${host}o" >>"$log/netns"
	ip netns add "$host"; ip netns add "${host}o"
	ip -n "$host" link add eth0 type veth peer name eth0 netns "${host}o"
	ip -n "$host" addr add 10.78.0.1/24 dev eth0; ip -n "${host}o" addr add 10.78.0.2/24 dev eth0
	ip -n "$host" link set lo up; ip -n "$host" link set eth0 up; ip -n "${host}o" link set eth0 up
	mkdir -p "$dir"
	export INSTALL_CORACLE_BIN_DIR=$dir/bin INSTALL_CORACLE_SYSTEMD_DIR=$dir/systemd CORACLE_DATA_DIR=$dir/data
	export CORACLE_KUBECONFIG_OUTPUT=$dir/coracle.yaml CORACLE_CONFIG_FILE=/dev/null
	nsenter --net="/run/netns/$host" ./install.sh --quickstart || status=$?
	nsenter --net="/run/netns/${host}o" curl -sSf --noproxy '*' --max-time 10 http://10.78.0.1/ | grep web- || status=$?
	"$dir/bin/coracle" uninstall --yes --data-dir "$dir/data" || status=$?
	[ ! -e "$dir/data" ] || { echo "uninstall left $dir/data"; status=1; }
	if [ $status = 0 ]; then echo "1 passed, 0 failed"; else echo "0 passed, 1 failed"; fi
	return $status
}

part_optimized() { (part_build); unoptimized=; part_quickstart; }
part_release() { use_release_binary; tests/release/run; }
part_cargo-install() { # the quick start with a binary that was built without .cargo/config.toml, from the last commit
	(cd "$log" && cargo install --locked --root "$log/cargo" --git "file://$checkout" --rev "$(git -C "$checkout" rev-parse HEAD)" coracle)
	CORACLE_BIN=$log/cargo/bin/coracle part_quickstart
}

part_soak() { use_release_binary; tests/benchmarks/figures soak 5; }
part_node-add() { use_binary; tests/node-add/run; }
part_cloud() { use_binary; step tests/cloud/run; install_go tests/cloud/go.mod; . tests/conformance/go.sh; go_quick vet -C tests/cloud .; }
part_vm() { use_binary; tests/vm/run; }
install_ko() { install_go_program ko github.com/google/ko 0.18.1; }
part_real-images() {
	local checks
	install_packages buildah umoci mmdebstrap jq openssl tzdata
	require_program mvn "install Maven 3.10"
	version_at_least "$(jlink --version 2>/dev/null)" 25 || fail "needs the programs of JDK 25 or later in PATH"
	install_go tests/real-images/ko/go.mod
	install_kubectl
	install_ko
	use_binary
	read -ra checks <<<"${CHECKS:-}"
	PATH=$tools/ko/bin:$PATH tests/real-images/run "${checks[@]}"
}

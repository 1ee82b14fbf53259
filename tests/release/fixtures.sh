# shellcheck shell=bash disable=SC2154
# Releases of the binary under test, for tests/release/run and tests/vm/run. Both set $dir and $bin.

KUBECTL_DIGEST=sha256:$(printf '%064d' 0)

install_release_tools() {
	install_packages binutils busybox-static openssl
	install_kubectl
	"$checkout/.ci/releasing/tools" >/dev/null
	(cd "$checkout" && cargo fetch --quiet --locked)
}

# Writes a key, the binaries, and a repository with the files of the checkout as they are now.
prepare_releases() {
	[ ! -d "$dir/source" ] || return 0
	[ "$(uname -m)" = x86_64 ] || fail "releases are made on amd64"
	install_release_tools
	mkdir "$dir/source" "$dir/programs"
	git -C "$checkout" ls-files -z --cached --others --exclude-standard |
		tar -C "$checkout" --null --files-from=- --ignore-failed-read -c | tar -C "$dir/source" -x
	git -C "$dir/source" init -q
	git -C "$dir/source" add --all
	git -C "$dir/source" -c user.name=Test -c user.email=test@example.com commit -qm release
	openssl ecparam -name prime256v1 -genkey -noout -out "$dir/release.key"
	strip -o "$dir/programs/coracle-linux-amd64" "$bin"
	cp "$(command -v kubectl)" "$dir/programs/kubectl-linux-amd64"
	"$checkout/tests/gateway-conformance/definitions" >"$dir/gateway-api.yaml"
	python3 "$checkout/tests/release/job-image.py" helm "$dir/helm-image" amd64 arm64 arm
	python3 "$checkout/tests/release/job-image.py" restic "$dir/restic-image" amd64 arm64 arm/v6 arm/v7
}

make_release() { # checkout, version, output, URL of the server, more options
	"$1/.ci/release" "$2" --output "$3" --url "$4/v{version}" --key "$dir/release.key" --fast \
		--binaries "$dir/programs" --kubectl "$dir/programs" --kubectl-image "$KUBECTL_DIGEST" --gateway-api "$dir/gateway-api.yaml" \
		--helm-image "oci:$dir/helm-image" --restic-image "oci:$dir/restic-image" "${@:5}"
}

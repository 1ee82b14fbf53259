# shellcheck shell=bash disable=SC2154
# Checks of the files that .ci/release writes.

write_arm_placeholders() {
	python3 - "$dir/programs" <<-'PYTHON'
	import sys, pathlib
	for arch, bits, machine in ("arm64", 2, 183), ("armv7", 1, 40):
	    header = (b"\x7fELF" + bytes([bits])).ljust(18, b"\0") + bytes([machine, 0] + [0] * 44)
	    pathlib.Path(sys.argv[1], f"kubectl-linux-{arch}").write_bytes(header)
	    pathlib.Path(sys.argv[1], f"coracle-linux-{arch}").write_bytes(header + b"\0coracle-stamp-1\0{}".ljust(2048))
	PYTHON
}
verify() { openssl dgst -sha256 -verify "$release/release.pub" -signature "$1" "${2:--}"; }
sum() { sha256sum | cut -d' ' -f1; }
released_sum() { jq -er ".binaries.$1.sha256" "$release/release.json"; }

another_checkout_gives_the_same_bytes() {
	umask 077
	git clone -q "$dir/source" "$dir/another checkout"
	TZ=Asia/Tokyo LC_ALL=C make_release "$dir/another checkout" 0.2.0 "$dir/second" "$WWW"
	diff -r "$release" "$dir/second"
	rm -r "$dir/second"
}

checksums_and_signatures_cover_every_file() {
	cd "$release" || return
	openssl ec -in "$dir/release.key" -pubout | cmp - release.pub
	verify SHA256SUMS.sig SHA256SUMS
	verify release.json.sig release.json
	sha256sum --check --quiet SHA256SUMS
	diff <(printf '%s\n' * | grep -v ^SHA256SUMS | sort) <(cut -c67- SHA256SUMS | sort)
	for arch in amd64 arm64 armv7; do
		gzip -dc "coracle-linux-$arch.gz" >"$dir/unpacked"
		xz -dc "coracle-linux-$arch.xz" | cmp - "$dir/unpacked"
		verify "coracle-linux-$arch.sig" "$dir/unpacked"
		[ "$(sum <"$dir/unpacked") $(stat -c %s "$dir/unpacked")" = "$(released_sum $arch) $(jq ".binaries.$arch.size" release.json)" ]
		grep -qaF "\"url\":\"$WWW/v{version}\"" "$dir/unpacked"
	done
	jq -e '.version == "0.2.0" and .clusterVersions.min <= .clusterVersions.max and .clusterVersions.min >= 2' release.json
}

the_bundle_has_the_definitions_of_the_gateway_api() {
	cd "$release" || return
	tar -xzOf coracle-airgap-arm64.tar.gz coracle-airgap-arm64/gateway-api.yaml | cmp - gateway-api.yaml
	cmp gateway-api.yaml "$dir/gateway-api.yaml"
}

the_images_of_jobs_are_pinned_and_bundled() {
	local digest
	for names in helm:amd64:amd64 helm:armv7:arm restic:amd64:amd64 restic:arm64:arm64 restic:armv7:arm/v7; do
		IFS=: read -r program arch target <<<"$names"
		digest=$(jq -r '.manifests[0].digest' "$dir/$program-image/index.json")
		gzip -dc "$release/coracle-linux-$arch.gz" | grep -aoF "\"${program}Digest\":\"$digest\""
		tar -xzOf "$release/coracle-airgap-$arch.tar.gz" "coracle-airgap-$arch/$program-image.tar" >"$dir/job-image.tar"
		tar -xOf "$dir/job-image.tar" index.json | jq -e --arg digest "$digest" --arg program "$program" \
			'.manifests[0] | .digest == $digest and (.annotations."io.containerd.image.name" | contains($program))'
		[ "$(grep -ao "stand-in for [a-z0-9/]*" "$dir/job-image.tar")" = "stand-in for $target" ]
	done
}

the_bill_of_materials_is_valid_and_has_licence_texts() {
	cd "$release" || return
	PYTHONPATH=$tools/cyclonedx python3 - coracle-linux-*.cdx.json <<-'PYTHON'
	import sys
	from cyclonedx.schema import SchemaVersion
	from cyclonedx.validation.json import JsonStrictValidator
	for name in sys.argv[1:]:
	    assert not (error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(open(name).read())), error
	PYTHON
	jq -e '[.components[].name] | contains(["rustls", "glibc", "tikv-jemalloc-sys"]) and (index("cc") | not)' coracle-linux-amd64.cdx.json
	jq -r '.components[] | select(.purl)."bom-ref"' coracle-linux-*.cdx.json | sort -u >"$dir/crates"
	[ -z "$(tr ', ' '\n' <THIRD-PARTY-NOTICES.txt | sort -u | comm -13 - "$dir/crates")" ]
	for text in 'GNU LESSER GENERAL PUBLIC LICENSE' 'Copyright (C) 2002-present Jason Evans' 'Mozilla Public License Version 2.0'; do
		grep -qF "$text" THIRD-PARTY-NOTICES.txt
	done
}

the_packages_have_the_binary_and_the_services() {
	cd "$release" || return
	for names in amd64:amd64:x86_64:x86_64 arm64:arm64:aarch64:aarch64 armv7:armhf:armv7hl:armv7; do
		IFS=: read -r arch deb rpm apk <<<"$names"
		[ "$(dpkg-deb --show --showformat '${Version} ${Architecture}' "coracle-linux-$arch.deb")" = "0.2.0 $deb" ]
		[ "$(rpm --dbpath "$dir/rpm" -qp --qf '%{version} %{arch}' "coracle-linux-$arch.rpm")" = "0.2.0 $rpm" ]
		rm -rf "$dir/deb" "$dir/apk"; mkdir "$dir/apk"
		dpkg-deb --extract "coracle-linux-$arch.deb" "$dir/deb"
		tar -C "$dir/apk" --warning=no-unknown-keyword -xzf "coracle-linux-$arch.apk"
		grep -x "arch = $apk" "$dir/apk/.PKGINFO"
		for format in deb apk; do
			[ "$(sum <"$dir/$format/usr/bin/coracle") $(cat "$dir/$format/usr/lib/coracle/packaged")" = "$(released_sum "$arch") $format" ]
			[ -x "$dir/$format/usr/bin/coracle" ]
			[ -s "$dir/$format/usr/share/doc/coracle/THIRD-PARTY-NOTICES.txt" ]
		done
	done
	cd "$dir/deb/usr/lib/systemd/system" || return
	grep -x 'ExecStart=/usr/bin/coracle agent *' coracle-agent.service
	grep -x KillMode=process coracle.service
	grep -x 'ExecStop=/usr/bin/coracle stop-pods *' coracle-pods.service
	grep -x "command_args='agent ' *" "$dir/apk/etc/init.d/coracle-agent"
	for script in .pre-install .post-install .post-upgrade .pre-deinstall etc/init.d/coracle; do busybox sh -n "$dir/apk/$script"; done
}

# With its scripts, on overlays that hide every change from this machine.
the_rpm_installs_and_erases() {
	inside unshare --mount bash -exs "$release/coracle-linux-amd64.rpm" <<-'SCRIPT'
	mount -t tmpfs t /run
	for path in /usr /etc /opt /var/lib /var/tmp; do
		mkdir -p /run/upper$path /run/work$path
		mount -t overlay -o lowerdir=$path,upperdir=/run/upper$path,workdir=/run/work$path overlay $path
	done
	manage() { rpm --dbpath /run/rpm --nodeps "$@"; }
	touch /usr/local/bin/coracle
	manage --install "$1" 2>&1 | grep 'uninstall --keep-data'
	[ ! -e /usr/bin/coracle ]
	rm -f /usr/local/bin/coracle /opt/bin/coracle
	manage --install "$1" | grep 'systemctl enable --now coracle'
	[ "$(/usr/bin/coracle version | head -n1) $(cat /usr/lib/coracle/packaged)" = 'coracle 0.2.0 rpm' ]
	mkdir -p /var/lib/coracle/server /run/coracle
	manage --erase coracle
	[ ! -e /usr/bin/coracle ]
	[ ! -e /usr/lib/coracle ]
	[ -d /var/lib/coracle/server ]
	# A binary that was installed beside the package does not belong to it.
	manage --install "$1"
	mkdir -p /run/coracle
	touch /usr/local/bin/coracle
	manage --erase coracle
	[ -e /usr/local/bin/coracle ]
	SCRIPT
}

the_image_has_every_architecture() {
	for names in amd64:amd64: arm64:arm64: armv7:arm:v7; do
		IFS=: read -r arch go variant <<<"$names"
		rm -rf "$dir/image"
		skopeo --override-arch "$go" --override-variant "$variant" copy -q "oci-archive:$release/coracle-image.tar" "dir:$dir/image"
		layer=$dir/image/$(jq -r '.layers[0].digest[7:]' "$dir/image/manifest.json")
		tar -C "$dir/image" -xzf "$layer"
		[ "$(sum <"$dir/image/usr/bin/coracle") $(cat "$dir/image/usr/lib/coracle/packaged")" = "$(released_sum "$arch") image" ]
		grep -q 'BEGIN CERTIFICATE' "$dir/image/etc/ssl/certs/ca-certificates.crt"
	done
}

# Only the placeholder for armv7, with a script in place of the emulator that would run it.
small_release() { # version, output, more options
	mkdir -p "$dir/emulator"
	cat >"$dir/emulator/qemu-arm-static" <<-'SCRIPT'
	#!/bin/sh
	grep -ao '{"version".*}' "$1" | jq '{version, clusterVersions: {min: 2, max: 2}}'
	SCRIPT
	chmod +x "$dir/emulator/qemu-arm-static"
	# shellcheck disable=SC2016
	PATH=$dir/emulator:$PATH inside env "dir=$dir" "KUBECTL_DIGEST=$KUBECTL_DIGEST" bash -c "$(declare -f make_release)"'; make_release "$@"' \
		bash "$dir/source" "$1" "$2" "$WWW" --arch armv7 "${@:3}"
}

kubectl_is_verified_and_its_image_pinned() {
	local mirror digest
	mirror=$dir/www/kubectl/$("$bin" version -o json | jq -r '.kubernetesVersion | split("+")[0]')/bin/linux/arm
	mkdir -p "$mirror"
	cp "$dir/programs/kubectl-linux-armv7" "$mirror/kubectl"
	echo other | sum >"$mirror/kubectl.sha256"
	refused 'which differs from' small_release 0.3.0-rc.1 "$dir/mirrored" --kubectl "$WWW/kubectl"
	sum <"$mirror/kubectl" >"$mirror/kubectl.sha256"
	small_release 0.3.0-rc.1 "$dir/mirrored" --kubectl "$WWW/kubectl" --kubectl-image "oci-archive:$release/coracle-image.tar"
	tar -xzOf "$dir/mirrored/coracle-airgap-armv7.tar.gz" coracle-airgap-armv7/kubectl-linux-armv7 | cmp - "$mirror/kubectl"
	digest=$(tar -xOf "$release/coracle-image.tar" index.json | jq -r '.manifests[0].digest')
	gzip -dc "$dir/mirrored/coracle-linux-armv7.gz" | grep -aF "\"kubectlDigest\":\"$digest\""
	dpkg --compare-versions "$(dpkg-deb --field "$dir/mirrored/coracle-linux-armv7.deb" Version)" lt 0.3.0
}

bad_inputs_leave_no_release() {
	mkdir "$dir/bad"
	refused 'is not a version' small_release v0.2 "$dir/bad/out"
	refused 'is not a URL with {version}' small_release 0.2.0 "$dir/bad/out" --url "$WWW/latest"
	refused 'too long' small_release 0.2.0 "$dir/bad/out" --url "$WWW/$(printf '%02048d' 0)/{version}"
	refused 'private P-256 key' small_release 0.2.0 "$dir/bad/out" --key "$release/release.pub"
	refused '64 lowercase' small_release 0.2.0 "$dir/bad/out" --kubectl-image sha256:abc
	cp "$dir/gateway-api.yaml" "$dir/www"
	refused 'which differs from' small_release 0.2.0 "$dir/bad/out" --gateway-api "$WWW/gateway-api.yaml"
	python3 "$checkout/tests/release/job-image.py" other "$dir/other-image" amd64 arm/v6
	for flag in --helm-image --restic-image; do
		refused "$flag oci:$dir/other-image: expected an index with an image for armv7" \
			small_release 0.2.0 "$dir/bad/out" "$flag" "oci:$dir/other-image"
	done
	refused 'exists' small_release 0.2.0 "$release"
	refused 'is missing' small_release 0.2.0 "$dir/bad/out" --binaries "$dir/bad"
	cp "$dir/programs/coracle-linux-arm64" "$dir/bad/coracle-linux-armv7"
	refused 'is not a Linux program for armv7' small_release 0.2.0 "$dir/bad/out" --binaries "$dir/bad"
	cp "$dir/programs/kubectl-linux-armv7" "$dir/bad/coracle-linux-armv7"
	refused 'has 0 stamp blocks' small_release 0.2.0 "$dir/bad/out" --binaries "$dir/bad"
	cp /bin/sh "$dir/bad/coracle-linux-amd64"
	refused 'linked dynamically' small_release 0.2.0 "$dir/bad/out" --binaries "$dir/bad" --arch amd64
	rm "$dir/bad"/coracle-linux-*
	rmdir "$dir/bad"
}

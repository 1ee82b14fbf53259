# shellcheck shell=bash disable=SC2154 # `run` sets the variables
# Builds the images: one function build_NAME for each, with its sources in the folder NAME. Pods pull `registry.test/NAME:1` from the test's
# registry; `imported.test/NAME:1` comes from the archive $cache/NAME.tar. Every base is local, and whatever talks to a
# registry runs on the cluster's host, which has no uplink.

declare -A base_of=([debian]='' [jib]=jre [tomcat]=java)

# image NAME: builds the image and its bases, unless their sources and this file are unchanged since the last build.
image() {
	local name=$1 base=${base_of[$1]-debian} inputs
	[ -z "$base" ] || image "$base"
	inputs=$({
		cat "$here/images.sh"
		[ -z "$base" ] || cat "$cache/$base.built"
		[ ! -d "$here/$name" ] || (cd "$here/$name" && find . -type f ! -name manifest.yaml -print0 | sort -z | xargs -0r sha256sum)
	} | sha256sum)
	[ "$inputs" != "$(head -n1 "$cache/$name.built" 2>/dev/null)" ] || return 0
	echo "building $name"
	rm -f "$cache/$name.built" "$cache/$name.tar"
	"build_$name"
	# The time makes every rebuild of a base invalidate the images on top of it.
	printf '%s\n' "$inputs" "$(date +%s)" >"$cache/$name.built"
}

# In a mount namespace of its own, so that an interrupted build leaves no mount behind.
buildah=(unshare --mount buildah --root "$cache/buildah" --runroot "$work/buildah" --storage-driver overlay)

dockerfile() { # name [flag...]
	mkdir -p "$cache/apt-lists"
	"${buildah[@]}" build --layers --pull-never --isolation chroot --network host --volume "$cache/apt-lists:/var/lib/apt/lists" \
		--tag "localhost/$1" "${@:2}" "$here/$1"
}
push() { on_host "${buildah[@]}" push --quiet --tls-verify=false --compression-level 1 "localhost/$1" "docker://$registry/$1:1"; }
archive() { "${buildah[@]}" push --quiet --disable-compression "localhost/$1" "$2:$cache/$1.tar:imported.test/$1:1"; } # name format

build_debian() { # this machine's release, from this machine's sources
	local context=$work/debian release
	release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
	mkdir -p "$context"
	apt-get update -qq
	# shellcheck disable=SC2016 # apt's variables
	apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) $(COMPONENT)' 'Origin: Debian' 'Identifier: Packages' | sort -u >"$work/sources.list"
	unshare --mount mmdebstrap --variant=apt --include=curl --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' \
		--dpkgopt='path-exclude=/usr/share/locale/*' "$release" "$context/rootfs.tar" "$work/sources.list"
	cp "$here"/debian/* "$context"
	"${buildah[@]}" build --pull-never --tag localhost/debian "$context"
	rm -r "$context"
	push debian
}
build_java() { dockerfile java; }
build_jre() { # Debian's Java is too old for the classes that this machine's JDK compiles
	jlink --add-modules jdk.httpserver,jdk.management --no-header-files --no-man-pages --output "$work/jre/java"
	"${buildah[@]}" build --pull-never --tag localhost/jre --file "$here/jre/Dockerfile" "$work/jre"
	rm -r "$work/jre"
	push jre
}
# Each step touches /run, so only a fixed time makes the layers of steps that change nothing identical.
REPEATING=(--format docker --timestamp 0 --no-cache)
build_buildah() { dockerfile buildah "${REPEATING[@]}"; push buildah; archive buildah docker-archive; }
build_tomcat() { dockerfile tomcat "${REPEATING[@]}"; push tomcat; }
build_nginx() { dockerfile nginx; push nginx; }
build_postgresql() { dockerfile postgresql; archive postgresql oci-archive; }
build_redis() { dockerfile redis; archive redis docker-archive; }
build_mosquitto() { dockerfile mosquitto; push mosquitto; }
build_dnsmasq() { dockerfile dnsmasq; push dnsmasq; }
build_openvpn() { dockerfile openvpn; push openvpn; }

build_ko() {
	local ko=(env -C "$work/ko" GOTOOLCHAIN=local "KO_DEFAULTBASEIMAGE=$registry/debian:1")
	local flags=(--bare --tags 1 --sbom none --image-user 65532 --platform "linux/$(go env GOARCH)")
	cp -r "$here/ko" "$work/"
	on_host "${ko[@]}" "KO_DOCKER_REPO=$registry/ko" ko build "${flags[@]}" --image-refs "$cache/ko.reference" .
	on_host "${ko[@]}" KO_DOCKER_REPO=imported.test/ko ko build "${flags[@]}" --push=false --tarball "$cache/ko.tar" .
}

build_jib() {
	local mvn=(mvn --batch-mode --quiet --file "$work/jib/pom.xml" "-Dmaven.repo.local=$cache/maven" "-Dregistry=$registry"
		-Djib.disableUpdateChecks=true "-Djib.baseImageCache=$work/jib/cache")
	cp -r "$here/jib" "$work/"
	# The first run only compiles and downloads the plug-ins.
	"${mvn[@]}" -Djib.skip compile jib:build
	on_host "${mvn[@]}" jib:build
}

build_umoci() {
	local layout=$work/umoci/layout bundle=$work/umoci/bundle files=$work/umoci/files
	local root=$bundle/rootfs image=(--image "$layout:imported.test/umoci:1")
	mkdir -p "$files/conf.d"
	"${buildah[@]}" push --quiet --disable-compression localhost/debian "oci:$layout:imported.test/umoci:1"

	umoci unpack "${image[@]}" "$bundle"
	install -d -o 1600 -g 1601 -m 750 "$root/home/app"
	install -d "$root/opt/conf.d"
	touch "$root/opt/conf.d/old.conf"
	install -o 1600 -g 1601 -m 4750 "$root/usr/bin/id" "$root/opt/setuid"
	ln "$root/opt/setuid" "$root/opt/hardlink"
	mkfifo -m 640 "$root/opt/fifo"
	rm "$root/etc/issue"
	umoci repack "${image[@]}" "$bundle"

	# `insert` writes no entries for the parents of its target, and ends the layer without tar's padding.
	echo inserted | tee "$files/note" >"$files/conf.d/new.conf"
	umoci insert "${image[@]}" "$files/note" /tmp/note
	umoci insert "${image[@]}" "$files/note" /home/app/note
	umoci insert "${image[@]}" --opaque "$files/conf.d" /opt/conf.d
	umoci insert "${image[@]}" --whiteout /etc/issue.net
	umoci config "${image[@]}" --config.user 1600:1601 --config.workingdir /home/app --config.env BUILDER=umoci \
		--config.entrypoint sleep --config.cmd infinity
	umoci gc --layout "$layout"
	tar -C "$layout" -cf "$cache/umoci.tar" .
	rm -r "$work/umoci"
}

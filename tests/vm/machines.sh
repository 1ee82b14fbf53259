# shellcheck shell=bash disable=SC2154
# Commands on the virtual machines, and the web server from which they install Coracle.

vm() { "$here/rig" "$@"; }
on() { local n=$1; shift; vm exec --timeout 600 "$prefix-$n" "$*"; }
eventually() { # seconds command...
	local end=$((SECONDS + $1)); shift
	until "$@"; do [ $SECONDS -lt $end ] || { echo "timed out: $*"; return 1; }; sleep 2; done
}
address() { vm list | awk -v n="$prefix-$1" '$1 == n { for (i = 2; i <= NF; i++) if ($i ~ /^10\.77\./) print $i }' | head -n1; }

stop_serving() { [ ! -s "$dir/httpd.pid" ] || kill "$(cat "$dir/httpd.pid")" 2>/dev/null || true; }
# What a release folder and a checkout hold, reachable from the VMs; their network is there while one of them runs.
serve() {
	stop_serving; rm -rf "$dir/www" "$dir/co"
	mkdir -p "$dir/www" "$dir/co/target/release" "$dir/co/examples"
	cp install.sh Cargo.toml "$dir/co/"; cp examples/web.yaml "$dir/co/examples/"; cp "$bin" "$dir/co/target/release/coracle"
	cp install.sh "$dir/www/"; cp "$bin" "$dir/www/coracle-linux-amd64"
	(cd "$dir/www" && sha256sum coracle-linux-amd64 >coracle-linux-amd64.sha256)
	tar -C "$dir/co" -cf "$dir/www/co.tar" .
	# Ended by a pid of its own: the rig's command that started it does not take it along.
	vm host sh -c 'echo $$ >"$0/httpd.pid"; exec busybox httpd -f -p 8000 -h "$0/www"' "$dir" & jobs_of_mine+=($!)
	eventually 60 vm host curl -sfo /dev/null "$WWW/install.sh"
}
WWW=http://10.77.0.254:8000
piped() { # vm, settings and arguments of sh: as a user types it
	local n=$1; shift
	on "$n" "curl -sfL $WWW/install.sh | INSTALL_CORACLE_URL=$WWW $*"
}

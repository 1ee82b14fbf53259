# shellcheck shell=bash disable=SC2154,SC2016 # `run` sets the variables; commands in single quotes expand in a container
# The checks: each function check_NAME runs with -e and has the Kubernetes namespace NAME to itself.

# Bounds only a check that hangs; nothing here asserts a duration.
TIMEOUT=240

fail() { printf '%s\n' "$@" >&2; return 1; }
expect() { # output command...
	local output
	output=$("${@:2}") || fail "exit code $?: ${*:2}" "$output"
	[ "$output" = "$1" ] || fail "${*:2}" "expected: $1" "got:      $output"
}
eventually() { poll_interval=1 await $TIMEOUT expect "$@"; } # output command...
refused() { # part of the error, command...
	local output
	if output=$("${@:2}" 2>&1); then fail "succeeded: ${*:2}"; fi
	[[ $output == *"$1"* ]] || fail "${*:2}" "expected an error with: $1" "got: $output"
}

request() { on_host curl --silent --show-error --fail --noproxy '*' --max-time 60 "$@"; }
service() { kubectl get service "$1" --output 'jsonpath={.spec.clusterIP}'; }
inside() { kubectl exec --quiet "$1" -- sh -ec "$2"; } # pod script

namespace() { # Pod Security profile
	kubectl create namespace "$check"
	kubectl label namespace "$check" "pod-security.kubernetes.io/enforce=$1"
	eventually serviceaccount/default kubectl get serviceaccount default --output name
	[ "$1" != restricted ] || refused 'violates PodSecurity "restricted' kubectl run unconfined --image registry.test/debian:1 --dry-run=server
}
# Sets $problems to the containers that have failed. It succeeds if there are some, or if that many pods are ready or have succeeded.
has_settled() {
	local pods
	pods=$(kubectl get pods --output json) || return
	problems=$(jq -c '.items[].status | (.initContainerStatuses[]?, .containerStatuses[]?) | select(.restartCount > 0
		or (.state.terminated.exitCode // 0) != 0 or (.state.waiting.reason // "" | test("Err|BackOff|Invalid")))
		| {name, state, lastState}' <<<"$pods")
	[ -n "$problems" ] || [ "$(jq '[.items[].status | select(.phase == "Succeeded" or any(.conditions[]?; .type == "Ready" and .status == "True"))]
		| length' <<<"$pods")" = "$1" ]
}
# Waits until the namespace has that many pods, all ready or succeeded. The first failure of a container fails the check.
ready() {
	local problems
	poll_interval=1 await $TIMEOUT has_settled "$1" || fail "not $1 ready pods within $TIMEOUT s"
	[ -z "$problems" ] || fail "$problems"
}
deploy() { kubectl create --filename "$here/$check/manifest.yaml"; ready "${1:-1}"; } # [pods]

# pod NAME IMAGE [JQ FILTER]: a restricted pod with a read-only root. The image chooses command, user and working directory.
pod() {
	jq --null-input --arg name "$1" --arg image "$2" '{apiVersion: "v1", kind: "Pod", metadata: {$name}, spec: {
		restartPolicy: "Never", terminationGracePeriodSeconds: 1,
		securityContext: {runAsNonRoot: true, seccompProfile: {type: "RuntimeDefault"}},
		containers: [{name: "main", $image,
			imagePullPolicy: (if $image | startswith("imported.test/") then "Never" else "Always" end),
			securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: ["ALL"]}}}]
	}} | '"${3:-.}" | kubectl create --filename -
}
# The user of the Dockerfile is a name, which runAsNonRoot cannot verify.
NAMED_USER='del(.spec.securityContext.runAsNonRoot)'

# A newer builder might stop repeating layers, and the check would pass without testing that.
repeats_a_layer() {
	local manifest
	manifest=$(request --header 'Accept: application/vnd.docker.distribution.manifest.v2+json' "http://$registry/v2/$1/manifests/1")
	expect true jq '[.layers[].digest] | length > (unique | length)' <<<"$manifest"
}

# Builders

runs_dockerfile() { # image
	repeats_a_layer buildah
	namespace baseline
	pod app "$1" "$NAMED_USER"
	ready 1
	expect 'uid=1500(app) gid=1500(app) groups=1500(app),50(staff)' inside app id
	expect '/srv/app /srv/app /home/app buildah' inside app 'echo $(readlink /proc/1/cwd) $PWD $HOME $BUILDER'
	expect 'hello from buildah' inside app 'cat greeting'
	expect $'app:app 750\napp:staff 640\nroot:root 1777' inside app 'stat -c "%U:%G %a" . greeting /tmp'
	refused 'No such file' inside app 'stat /etc/issue'
	refused 'No such file' inside app 'stat /usr/share/common-licenses'
	refused 'Read-only file system' inside app 'touch new'
}
check_buildah-pulled() { image buildah; runs_dockerfile registry.test/buildah:1; }
check_buildah-imported() { image buildah; import_archive buildah; runs_dockerfile imported.test/buildah:1; }

check_buildah-volume() {
	image buildah
	namespace baseline
	pod first registry.test/buildah:1 "$NAMED_USER"
	pod second registry.test/buildah:1 "$NAMED_USER"
	ready 2
	expect $'app:staff 2770\napp:staff 640\nseed' inside first 'stat -c "%U:%G %a" /data /data/seed; readlink /data/link'
	expect 'app:staff 644' inside first 'echo changed >/data/seed; touch /data/new; stat -c "%U:%G %a" /data/new'
	expect $'link\nseed' inside second 'cmp /data/seed /etc/debian_version; ls /data'
}

check_buildah-working-dir() { # in a volume that replaces the image's VOLUME
	image buildah
	namespace restricted
	pod app registry.test/buildah:1 '.spec.securityContext += {runAsUser: 1500, fsGroup: 2000} | .spec.volumes = [{name: "data", emptyDir: {}}]
		| .spec.containers[0] += {workingDir: "/data/work", volumeMounts: [{name: "data", mountPath: "/data"}]}'
	ready 1
	expect $'/data/work\nwork\n0:2000 2777' inside app 'readlink /proc/1/cwd; ls /data; stat -c "%u:%g %a" /data'
}

check_buildah-as-volume() {
	image buildah
	repeats_a_layer buildah
	namespace restricted
	pod app registry.test/debian:1 '.spec.securityContext.runAsUser = 1500
		| .spec.volumes = [{name: "image", image: {reference: "registry.test/buildah:1"}}]
		| .spec.containers[0] += {command: ["sleep", "infinity"], volumeMounts: [{name: "image", mountPath: "/mnt"}]}'
	ready 1
	expect $'hello from buildah\n1500:50 640' inside app 'cat /mnt/srv/app/greeting; stat -c "%u:%g %a" /mnt/srv/app/greeting'
	refused 'No such file' inside app 'stat /mnt/etc/issue'
	refused 'Read-only file system' inside app 'touch /mnt/data/new'
}

runs_ko() { # image
	namespace restricted
	pod app "$1"
	ready 1
	eventually $'/ko-app/report 65532 0\nhello from ko\n'"$check" kubectl logs app
}
check_ko-pulled() { # by the digest that ko reports, as `ko apply` writes it
	local digest
	image ko
	digest=$(sed -n '1s/.*@//p' "$cache/ko.reference")
	runs_ko "registry.test/ko@$digest"
	expect "registry.test/ko@$digest" kubectl get pod app --output 'jsonpath={.status.containerStatuses[0].imageID}'
}
check_ko-imported() { image ko; import_archive ko; runs_ko imported.test/ko:1; }

check_jib() {
	image jib
	namespace restricted
	pod app registry.test/jib:1 '.spec.containers[0] += {resources: {requests: {cpu: "10m"}, limits: {cpu: "1", memory: "256Mi"}},
		readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 30}}'
	ready 1
	expect 'hello from Jib, 256 MiB, 1 CPU' request "http://$(kubectl get pod app --output 'jsonpath={.status.podIP}'):8080/"
	expect $'1700\n0:0 444 1' inside app 'id -u; stat -c "%u:%g %a %Y" config/greeting'
	expect $'1777\nwritten' inside app 'stat -c %a /tmp; echo written >/tmp/new; cat /tmp/new'
}

check_umoci() {
	image umoci
	import_archive umoci
	namespace restricted
	pod app imported.test/umoci:1 '.spec.containers[0].securityContext.readOnlyRootFilesystem = false'
	ready 1
	expect '1600 /home/app umoci' inside app 'echo $(id -u) $PWD $BUILDER'
	expect $'1600:1601 4750 2\nfifo 640' inside app 'stat -c "%u:%g %a %h" /opt/hardlink; stat -c "%F %a" /opt/fifo'
	expect new.conf inside app 'ls /opt/conf.d'
	refused 'No such file' inside app 'stat /etc/issue'
	refused 'No such file' inside app 'stat /etc/issue.net'
	expect $'0:0 1777\n1600:1601 750' inside app 'stat -c "%u:%g %a" /tmp /home/app'
	expect inserted inside app 'cp note /tmp/copy; cp /tmp/note copy; cat copy'
}

# Servers

check_nginx() {
	image nginx
	namespace restricted
	deploy
	eventually 'hello from nginx' request "http://$(service nginx)/"
	expect '33:2000 440' inside deployment/nginx 'echo $(id -u):$(stat -c "%g %a" /etc/nginx/nginx.conf)'
	# nginx resolves the Service with its own resolver.
	expect 'hello from nginx' request "http://$(service nginx)/proxy"
	logged() { kubectl logs deployment/nginx | grep -x 'GET /proxy 200'; }
	eventually 'GET /proxy 200' logged
}

check_postgresql() {
	image postgresql
	import_archive postgresql
	namespace restricted
	deploy
	sql() { kubectl exec --quiet postgresql-0 -- psql --host postgresql --quiet --tuples-only --no-align --command "$1"; }
	eventually 1 sql 'select 1'
	expect 500500 sql 'create table numbers as select generate_series(1, 1000) n; select sum(n) from numbers'
	expect '999:999 2700' inside postgresql-0 'stat -c "%u:%g %a" $PGDATA'
	kubectl delete pod postgresql-0 --timeout "${TIMEOUT}s"
	ready 1
	eventually 500500 sql 'select sum(n) from numbers'
	# Only the image's STOPSIGNAL requests a fast shutdown.
	expect 1 inside postgresql-0 'cat $PGDATA/log/* | grep -c "received fast shutdown request"'
}

check_redis() { # its only writable folder is the image's VOLUME
	image redis
	import_archive redis
	namespace restricted
	deploy
	eventually PONG inside deployment/redis 'redis-cli -h redis ping'
	expect $'OK\nhello\nOK' inside deployment/redis 'for command in "set greeting hello" "get greeting" save; do redis-cli -h redis $command; done'
	expect $'999:999 750\n999:999 644' inside deployment/redis 'stat -c "%u:%g %a" /data /data/dump.rdb'
}

check_mosquitto() {
	image mosquitto
	namespace restricted
	kubectl create configmap timezone --from-file localtime=/usr/share/zoneinfo/Asia/Tokyo
	deploy
	eventually published inside deployment/mosquitto 'mosquitto_pub -h mosquitto -t greeting -m hello -q 1 --retain; echo published'
	expect hello inside deployment/mosquitto 'mosquitto_sub -h mosquitto -t greeting -C 1 -W 60'
	eventually '1883:1883' inside deployment/mosquitto 'stat -c %u:%g /mosquitto/data/mosquitto.db'
	expect JST inside deployment/mosquitto 'date +%Z'
}

check_dnsmasq() {
	image dnsmasq
	namespace restricted
	deploy
	pod client registry.test/debian:1 '.spec.securityContext.runAsUser = 1000 | .spec.containers[0].command = ["sleep", "infinity"]
		| .spec += {dnsPolicy: "None", dnsConfig: {nameservers: ["'"$(service dnsmasq)"'"], searches: ["home.test"]}}'
	ready 2
	eventually 192.0.2.7 inside client 'getent hosts printer | cut -d" " -f1'
	# Forwarded to the cluster's DNS.
	expect "$(service dnsmasq)" inside client 'getent hosts dnsmasq.dnsmasq.svc.cluster.local. | cut -d" " -f1'
}

check_openvpn() {
	local peer
	image openvpn
	image nginx
	namespace privileged
	mkdir "$work/openvpn"
	for peer in server client; do
		openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj "/CN=$peer" \
			-keyout "$work/openvpn/$peer.key" -out "$work/openvpn/$peer.crt"
	done
	kubectl create secret generic keys --from-file "$work/openvpn"
	deploy 2
	# The server reports the address that the request came from: the client's end of the tunnel.
	eventually 10.8.0.2 inside client 'curl --silent --show-error --max-time 10 http://10.8.0.1:8080/'
	expect nobody inside client 'stat -c %U /proc/1'
}

check_tomcat() {
	image tomcat
	repeats_a_layer tomcat
	namespace restricted
	deploy
	eventually 'tomcat computes 42' request "http://$(service tomcat)/index.jsp?factor=6"
	expect '1001:1001' inside deployment/tomcat 'find work/ -name index_jsp.class -printf %U:%G'
}

# shellcheck shell=bash disable=SC2154
# For benchmarks between pods on hosts of tests/hosts. They set $dir, and add their background processes to $servers.

. "$checkout/tests/support/hosts.sh"
servers=() namespaces=()
# The folders of all clusters. The others lie within the first.
clusters=("$dir")
cleanup() {
	local name
	[ ${#servers[@]} = 0 ] || kill "${servers[@]}" || true
	for name in "${namespaces[@]}"; do ip netns delete "$name" || true; done
	for name in "${clusters[@]}"; do dir=$name hosts down >/dev/null; done
	rm -rf "${clusters[0]}"
}
trap cleanup EXIT
# Without the marker, kubectl would take YAML that begins with a brace for JSON.
create() { printf -- '---\n%s\n' "$1" | kube create -f - >/dev/null; }
pod_namespace() { cat "$dir/$1"/data/agent/ipam/* | jq -r 'objects | .netns // empty'; }
median() { sort -g | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }
start_pods() { # nodes; each pod has the name of its node
	local node
	await 60 kube get serviceaccount default
	for node in "$@"; do kube run "$node" --image coracle.local/hello --overrides "{\"spec\": {\"nodeName\": \"$node\"}}" >&2; done
	kube wait pods --all --for=condition=Ready --timeout=120s >&2
}

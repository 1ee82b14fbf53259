# shellcheck shell=bash disable=SC2154
# A server and two agents with softdog. A fenced pod sends lines to the test host, which no fault cuts off.

# Appends what any connection sends.
RECEIVER='import socketserver, sys
class Lines(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            with open(sys.argv[1], "ab") as log:
                log.write(line)
socketserver.ThreadingTCPServer(("10.77.0.254", 9000), Lines).serve_forever()'
# shellcheck disable=SC2016 # The pod's shell expands them.
FENCED_WRITER='read id </proc/sys/kernel/random/uuid; while echo $NODE $id; do /busybox sleep 1; done | /busybox nc 10.77.0.254 9000'

set_up_fences() {
	local n token
	piped 1 sh -s - server --disable-agent
	copy_kubeconfig
	token=$(on 1 'cat /var/lib/coracle/server/agent-token')
	for n in 2 3; do
		on $n 'echo softdog >/etc/modules-load.d/softdog.conf && modprobe softdog'
		piped $n "CORACLE_URL=https://$(address 1):6443 CORACLE_TOKEN=$token sh -s - agent --fence-watchdog /dev/watchdog"
		on $n sync
	done
	kube create --validate=false -f - <<-YAML
	---
	{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: writer}, spec: {selector: {matchLabels: {app: writer}},
	  template: {metadata: {labels: {app: writer}, annotations: {coracle.io/fence: "true"}}, spec: {terminationGracePeriodSeconds: 2,
	    volumes: [{name: busybox, hostPath: {path: /bin/busybox}}],
	    containers: [{name: c, image: coracle.local/hello, imagePullPolicy: Never, command: [/busybox, sh, -c, "$FENCED_WRITER"],
	      env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}], volumeMounts: [{name: busybox, mountPath: /busybox}]}]}}}}
	YAML
	eventually 600 test -s "$dir/lines"
}
writer() { tail -n1 "$dir/lines"; }
writer_machine() { writer | sed 's/ .*//; s/.*-//'; }
has_more_lines() { [ "$(wc -l <"$dir/lines")" -gt "$1" ]; }
writer_is_not() { [ "$(writer)" != "$1" ]; }
boot_of() { on "$1" 'cat /proc/sys/kernel/random/boot_id'; }
is_ready_node() { kube wait "node/$prefix-$1" --for=condition=Ready --timeout=1s && ! kube get "node/$prefix-$1" -o 'jsonpath={.spec.taints}' | grep .; }

fence_fault() { # stays | moves | resets | any, then the fault, which gets the number of the writer's machine
	local outcome=$1 n before boot
	n=$(writer_machine) before=$(writer) boot=$(boot_of "$n")
	"${@:2}" "$n"
	# Longer than the lease and the watchdog's timeout.
	if [ "$outcome" = stays ]; then sleep 30; else eventually 300 writer_is_not "$before"; fi
	vm heal
	[ "$2" != stop_agent ] || on "$n" 'systemctl start coracle-agent'
	[ "$2" != cut_machine ] || vm up "$prefix-$n"
	eventually 600 boot_of "$n"
	eventually 600 is_ready_node "$n"
	eventually 300 has_more_lines "$(wc -l <"$dir/lines")"
	[ -z "$(uniq "$dir/lines" | sort | uniq -d)" ] || { echo "two writers:"; uniq -c "$dir/lines"; return 1; }
	case $outcome in
	stays) [ "$(writer)" = "$before" ] && [ "$(boot_of "$n")" = "$boot" ] ;;
	moves) [ "$(writer_machine)" != "$n" ] && [ "$(boot_of "$n")" = "$boot" ] ;;
	resets) [ "$(writer_machine)" != "$n" ] && [ "$(boot_of "$n")" != "$boot" ] ;;
	esac
}
restart_agent() { on "$1" 'systemctl restart coracle-agent'; }
restart_server() { on 1 'systemctl restart coracle'; }
stop_agent() { on "$1" 'systemctl stop coracle-agent'; }
signal_agent() { on "$2" "kill -$1 \$(systemctl show -p MainPID --value coracle-agent)"; }
cut_off() { vm partition "$prefix-$1" "$prefix-1"; }
cut_machine() { vm cut "$prefix-$1"; }
deafen() { on "$1" "nft 'add table ip deaf; add chain ip deaf in { type filter hook input priority 0; }; add rule ip deaf in ip saddr $(address 1) drop'"; sleep 60; on "$1" 'nft delete table ip deaf'; }
cut_off_with_clock_step() { cut_off "$1"; vm clock "$prefix-$1" -120; sleep 25; vm clock "$prefix-$1" +120; }
hang_and_restart_server() { signal_agent STOP "$1"; restart_server; }
kill_late_while_cut_off() { signal_agent STOP "$1"; cut_off "$1"; sleep 12; signal_agent KILL "$1"; }
boot_offline() { cut_off "$1"; vm reset "$prefix-$1"; }

part_fence() {
	vm up "$prefix-1" "$prefix-2" "$prefix-3" --mem 768M
	serve
	vm host sh -c 'echo $$ >"$0/receiver.pid"; exec python3 -c "$1" "$0/lines"' "$dir" "$RECEIVER" &
	story "a fenced pod runs" set_up_fences
	jobs_of_mine+=("$(cat "$dir/receiver.pid")")
	story "a restart of the agent fences nothing" fence_fault stays restart_agent
	story "nor does its crash" fence_fault stays signal_agent KILL
	story "nor a restart of the server" fence_fault stays restart_server
	story "a stop ends the pod and the watchdog" fence_fault moves stop_agent
	story "a node that is cut off stops the pod" fence_fault moves cut_off
	story "so does one that receives nothing" fence_fault moves deafen
	story "and one whose clock is set back" fence_fault moves cut_off_with_clock_step
	story "the watchdog resets a node that hangs, across an election" fence_fault resets hang_and_restart_server
	story "a late kill of an agent that hangs" fence_fault any kill_late_while_cut_off
	story "an offline boot starts no fenced pod" fence_fault resets boot_offline
	story "a power cut" fence_fault resets cut_machine
}

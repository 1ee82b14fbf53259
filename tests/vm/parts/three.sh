# shellcheck shell=bash disable=SC2154
# Three servers and an agent: power cuts, a stalled disk, a partition, wrong clocks.

credential() { # the administrator's, for clients on the test host's side of the VMs' network
	on 1 'cat /etc/coracle/coracle.yaml' >"$dir/kubeconfig"
	for f in certificate-authority client-certificate client-key; do
		sed -n "s/^ *$f-data: *//p" "$dir/kubeconfig" | tr -d '"' | base64 -d >"$dir/$f"
	done
}
api() { # vm path [curl arguments]
	local n=$1 path=$2; shift 2
	vm host curl -sS -f --max-time 20 --cacert "$dir/certificate-authority" --cert "$dir/client-certificate" --key "$dir/client-key" "https://$(address "$n"):6443$path" "$@"
}
ready() { [ "$(api "$1" /readyz 2>/dev/null)" = ok ]; }
all_ready() { ready 1 && ready 2 && ready 3; }
members() { on "$1" 'coracle member list -o json'; }
voters() { [ "$(members 1 | grep -o '"learner": *false' | wc -l)" = "$1" ]; }
leader() { # number of the VM that leads
	members 1 | tr -d ' \n' | sed 's/},{/}\n{/g' | sed -n 's/.*"name":"[^"]*-\([0-9]\)".*"leader":true.*/\1/p'
}
writes() { # creates objects for ever by whichever server answers, and writes down what was acknowledged
	local n=0 server=1 name
	while :; do
		n=$((n + 1)); name=w$(date +%s%N)
		if api $server /api/v1/namespaces/default/configmaps -X POST -H 'content-type: application/json' \
			-d '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"'"$name"'"}}' >/dev/null 2>&1; then
			echo "$name" >>"$dir/acknowledged"
		else
			server=$((server % 3 + 1)); sleep 0.2
		fi
	done
}
more_writes() { # so many more are accepted
	local want=$(($(wc -l <"$dir/acknowledged") + $1)) end=$((SECONDS + 600))
	until [ "$(wc -l <"$dir/acknowledged")" -ge "$want" ]; do [ $SECONDS -lt $end ] || { echo "no writes are accepted"; return 1; }; sleep 0.5; done
}
nothing_lost() { # on any server
	local n name
	cp "$dir/acknowledged" "$dir/want"
	for n in 1 2 3; do
		api $n /api/v1/namespaces/default/configmaps --max-time 60 | grep -oE '"name": ?"w[0-9]+"' | grep -oE 'w[0-9]+' | sort >"$dir/have"
		while read -r name; do grep -qx "$name" "$dir/have" || { echo "server $n has lost $name"; return 1; }; done <"$dir/want"
	done
	echo "$(wc -l <"$dir/want") acknowledged writes are on every server"
}
form() {
	piped 1 sh -
	credential
	local token; token=$(on 1 'cat /var/lib/coracle/server/token')
	piped 2 "CORACLE_URL=https://$(address 1):6443 CORACLE_TOKEN=$token sh -s - server"
	piped 3 "CORACLE_URL=https://$(address 2):6443 CORACLE_TOKEN=$token sh -s - server"
	eventually 300 voters 3
	eventually 300 all_ready
	on 2 'coracle status || true'
}
agent_joins() {
	local token; token=$(on 1 'cat /var/lib/coracle/server/agent-token')
	piped 4 "CORACLE_URL=https://$(address 3):6443 CORACLE_TOKEN=$token sh -"
	on 4 'systemctl is-active coracle-agent && systemctl is-enabled coracle-agent'
	eventually 300 node_is 4 True
}
node_is() { # vm status
	api 2 "/api/v1/nodes/$prefix-$1" | tr -d ' \n' | grep -oE '\{[^{}]*"type":"Ready"[^{}]*\}' | grep -q "\"status\":\"$2\""
}
power_cut_one() { vm cut "$prefix-$1"; more_writes 20; vm up "$prefix-$1"; eventually 600 ready "$1"; more_writes 5; nothing_lost; }
cut_follower() { local l; l=$(leader); power_cut_one $((l % 3 + 1)); }
cut_leader() { power_cut_one "$(leader)"; }
cut_all() {
	vm cut "$prefix-1" "$prefix-2" "$prefix-3"; vm up "$prefix-1" "$prefix-2" "$prefix-3"
	eventually 600 all_ready; more_writes 5; nothing_lost
}
stalled_disk() {
	local l pid; l=$(leader); pid=$(on "$l" 'systemctl show -p MainPID --value coracle')
	vm stall "$prefix-$l" 10
	more_writes 10; eventually 300 all_ready
	[ "$(on "$l" 'systemctl show -p MainPID --value coracle')" = "$pid" ]
	nothing_lost
}
partition() {
	local l; l=$(leader)
	for n in 1 2 3; do [ "$n" = "$l" ] || vm partition "$prefix-$l" "$prefix-$n"; done
	more_writes 20; vm heal; eventually 300 all_ready; nothing_lost
}
wrong_clock() {
	local l; l=$(leader)
	vm clock "$prefix-$l" +86400; more_writes 20; eventually 300 all_ready; vm clock "$prefix-$l" -86400
	l=$((l % 3 + 1)); vm clock "$prefix-$l" -86400; more_writes 20; vm clock "$prefix-$l" +86400
	eventually 300 all_ready; nothing_lost
}
wrong_clock_at_boot() {
	vm halt "$prefix-3"; vm up "$prefix-3" --rtc "$(date -u -d '1 day ago' +%Y-%m-%dT%H:%M:%S)" --no-route
	more_writes 20
	on 3 'systemctl is-active coracle'
	vm clock "$prefix-3" "@$(date +%s)"; eventually 300 all_ready; nothing_lost
}
agent_alone() { # its pods start again after a reboot with every server off
	api 1 /apis/apps/v1/namespaces/default/daemonsets -X POST -H 'content-type: application/json' -d '{"apiVersion":"apps/v1","kind":"DaemonSet","metadata":{"name":"web"},"spec":{"selector":{"matchLabels":{"app":"web"}},"template":{"metadata":{"labels":{"app":"web"}},"spec":{"containers":[{"name":"web","image":"coracle.local/hello","ports":[{"containerPort":8080,"hostPort":8080}]}]}}}}' >/dev/null
	local ip; ip=$(address 4)
	eventually 300 vm host curl -sf --max-time 10 "http://$ip:8080/"
	vm halt "$prefix-1" "$prefix-2" "$prefix-3"
	vm reboot "$prefix-4"
	eventually 600 vm host curl -sf --max-time 10 "http://$ip:8080/"
	vm up "$prefix-1" "$prefix-2" "$prefix-3"
	eventually 900 all_ready; eventually 300 node_is 4 True
}

inside() { # path: asked on the first server itself, whose clock the test host does not share
	on 1 "k=/etc/coracle/coracle.yaml; for f in certificate-authority client-certificate client-key; do sed -n \"s/^ *\$f-data: *//p\" \$k | tr -d '\"' | base64 -d >/run/\$f; done
		curl -sf --max-time 20 --cacert /run/certificate-authority --cert /run/client-certificate --key /run/client-key https://127.0.0.1:6443$1"
}
node_is_inside() { inside "/api/v1/nodes/$prefix-$1" | tr -d ' \n' | grep -oE '\{[^{}]*"type":"Ready"[^{}]*\}' | grep -q "\"status\":\"$2\""; }
years_later() { # every certificate but the CAs' has ended, the agent's while it was away
	local n
	on 4 'systemctl stop coracle-agent'
	for n in 1 2 3 4; do vm clock "$prefix-$n" +34560000; done
	for n in 1 2 3; do eventually 300 on $n 'coracle certificate check'; done
	[ "$(inside /readyz)" = ok ]
	eventually 300 node_is_inside 4 Unknown
	on 4 'systemctl start coracle-agent'
	eventually 300 node_is_inside 4 True
	on 4 'coracle certificate check; journalctl -u coracle-agent -o cat | grep "admitted to the cluster" | tail -n 1'
}

part_three() {
	vm up "$prefix-1" "$prefix-2" "$prefix-3" "$prefix-4" --mem 768M
	serve
	story "three servers by one command and a token" form
	story "an agent joins" agent_joins
	touch "$dir/acknowledged"; writes & local load=$!; jobs_of_mine+=("$load")
	story "power cut of a follower" cut_follower
	story "power cut of the leader" cut_leader
	story "power cut of all three" cut_all
	story "the leader's disk stalls for 10 s" stalled_disk
	story "the leader is partitioned from the others" partition
	story "clocks jump by a day and back" wrong_clock
	story "a boot with a wrong clock and no default route" wrong_clock_at_boot
	kill "$load"; wait "$load" 2>/dev/null || true
	story "an agent reboots with every server off" agent_alone
	story "400 days later certificates renew by themselves, the agent's by its token" years_later
}

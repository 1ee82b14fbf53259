# The pods that tests/reference-node/compare runs on upstream's node and on Coracle.
#
# A variant is a pod spec (restartPolicy Never unless it says otherwise), with these additions:
#   until    the state to wait for: Ended (default; also when no container can be created), Restarted, a phase,
#            a true condition, or a container's waiting reason
#   settle   seconds to wait after that (default 4); with 0 the status that reached the state is compared
#   then     kubectl commands to run afterwards, without the pod's name; after `delete` the last status is compared
# and in a container:
#   image    a name under `images` (default base), or a reference with a slash
#   probe    sections of the file `probe` to run as the command
#   run      a shell script to run as the command
# Containers are named c0, c1 ... with init containers first.
#
# The variant cgroup-tree runs first and alone. Its `pods` run together, and their cgroups are compared with those above them:
# once when all are ready, and again after the patches of `resize` and the deletions of `delete`.

images:
  base: {}
  user:
    config: {User: app, WorkingDir: /home/app, Env: [PATH=/bin, FROM_IMAGE=1, BOTH=image]}
  numeric-user: {config: {User: "1234:5678"}}
  unknown-user: {config: {User: nobody}}
  no-path: {config: {Env: []}}
  entrypoint: {config: {Entrypoint: [echo, entrypoint], Cmd: [cmd]}}
  stop-signal: {config: {StopSignal: SIGUSR1}}
  volume:
    config: {User: app, Volumes: {/v/data: {}, /v/absent: {}}}
    layers: [{v/: {}, v/data/: {owner: 1000}, v/data/seed: {owner: 1000, text: seed}}]
  implied-parents:
    layers: [{tmp/note: {}, home/app/conf: {owner: 1000}}]
  repeated-layer:
    layers: [{}, {etc/version: {text: one}}, {}]
  dangling-link:
    layers: [{etc/: {}, etc/localtime: {link: /usr/share/zoneinfo/UTC}}]
  empty-entrypoint: {config: {Entrypoint: [""], Cmd: [echo, cmd]}}
  lower-case: {config: {user: app, workingdir: /home/app, CMD: [id]}}
  odd-environment: {config: {Env: [PATH=/bin, HOME=, A=1, A=2, B=x=y, HOSTNAME=image, HOSTNAME]}}
  named-group: {config: {User: "app:extra"}}
  number-and-name: {config: {User: "4321:wheel"}}
  root-group: {config: {User: "1000:0"}}
  unknown-group: {config: {User: "app:absent"}}
  no-passwd: {config: {User: "1000"}, layers: [{etc/: {}, etc/.wh.passwd: {}, etc/.wh.group: {}}]}
  linked-passwd:
    config: {User: web}
    layers: [{lib/: {}, lib/passwd: {text: "# users\n\nweb:x:33:34::/srv:/bin/sh\r\n"}, etc/: {}, etc/passwd: {link: ../lib/passwd}, etc/group: {text: "web:x:35:web\nlog:x:36:other,web\r\n"}}]
  numeric-signal: {config: {StopSignal: "10"}}
  realtime-signal: {config: {StopSignal: SIGRTMIN+3}}
  volume-forms:
    config: {Volumes: {v/relative: {}, /v/slash/: {}, /v/slash/inner: {}, /v/link: {}}}
    layers: [{v/: {}, v/slash/: {mode: "1777"}, v/slash/inner/: {owner: 7}, v/slash/inner/file: {mode: "4711", owner: 7}, v/slash/link: {link: /absent}, v/target/: {mode: "700"}, v/target/file: {}, v/link: {link: target}}]
  linked-resolv-conf:
    layers: [{etc/: {}, etc/resolv.conf: {link: ../run/resolve/stub.conf}, etc/hosts: {link: /absent/hosts}, etc/hostname: {link: /tmp/name}}]
  no-run: {layers: [{.wh.run: {}}]}
  no-etc: {layers: [{.wh.etc: {}}]}
  linked-folder: {layers: [{v/: {}, v/data: {link: ../srv/data}, v/loop: {link: loop}, v/proc: {link: /proc/sys}}]}
  whiteouts:
    layers:
      - {v/: {}, v/gone/: {}, v/gone/file: {}, v/opaque/: {}, v/opaque/old: {}, v/file: {}, v/folder/: {}, v/folder/inner: {}}
      - {v/: {}, v/.wh.gone: {}, v/opaque/: {mode: "750"}, v/opaque/.wh..wh..opq: {}, v/opaque/new: {}, v/file/: {}, v/folder: {}}
  special-modes:
    layers: [{v/: {}, v/setuid: {mode: "4755", owner: 1000}, v/setgid/: {mode: "2775", owner: 2000}, v/none: {mode: "0"}, v/large-id: {owner: 2000000}}]
  dotted-names: {layers: [{./: {}, ./v/: {}, ./v/a: {}, /v/absolute: {}, v//double: {}, "v/with space": {}, v/größe: {}}]}
  root-mode: {layers: [{./: {mode: "750", owner: 1000}}]}
  merged-usr: {layers: [{usr/: {}, usr/lib/: {}, usr/lib/old: {}, lib: {link: usr/lib}}, {lib/new: {}}]}
  many-layers:
    layers: [{v/1: {}}, {v/2: {}}, {}, {v/1: {}}, {v/3: {}}, {v/.wh.1: {}}, {}, {v/1: {}}, {v/.wh.2: {}}]
  shadowed-program:
    config: {Env: ["PATH=/a:/b:/bin"]}
    layers: [{a/: {}, a/echo/: {}, b/: {}, b/echo: {}, b/script: {mode: "755", text: "#!/bin/sh\r\necho ran\r\n"}, b/closed: {mode: "700", text: "#!/bin/sh\necho ran\n"}}]
  image-dev: {layers: [{dev/: {}, dev/null: {text: file}, dev/own: {}, proc/: {}, proc/own: {}, sys/: {}, sys/own: {}}]}

objects:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {a: one, b.conf: two, 1st: "x\ny"}}
  - {apiVersion: v1, kind: Secret, metadata: {name: password}, stringData: {key: word}}
  - {apiVersion: v1, kind: Service, metadata: {name: my-db}, spec: {ports: [{name: sql-port, port: 5432}, {name: dns, port: 53, protocol: UDP}]}}
  - {apiVersion: v1, kind: Service, metadata: {name: own}, spec: {selector: {variant: services}, ports: [{port: 80, targetPort: 8080}]}}
  - {apiVersion: v1, kind: Service, metadata: {name: group}, spec: {selector: {variant: services}, clusterIP: None}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: scripts}, data: {run.sh: "#!/bin/sh\necho script\n", hosts: "192.0.2.9 own\n", resolv.conf: "nameserver 192.0.2.9\n"}, binaryData: {raw: AAEC/w==}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: nothing}}
  - {apiVersion: v1, kind: Secret, metadata: {name: scripts}, stringData: {run.sh: "#!/bin/sh\necho secret\n"}}
  - {apiVersion: v1, kind: Secret, metadata: {name: binary}, data: {nul: YQBi, empty: ""}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: quiet}, automountServiceAccountToken: false}
  - {apiVersion: v1, kind: Service, metadata: {name: alias}, spec: {type: ExternalName, externalName: kubernetes.default.svc.cluster.local}}
  - {apiVersion: v1, kind: Service, metadata: {name: named-port}, spec: {selector: {variant: service-named-port}, ports: [{name: web, port: 80, targetPort: http}]}}
  - {apiVersion: v1, kind: Service, metadata: {name: early}, spec: {selector: {variant: service-not-ready}, clusterIP: None, publishNotReadyAddresses: true}}

variants:
  # What a process sees by default.
  default-process:
    containers:
      - probe: process rlimits descriptors syscalls
      - command: [grep, "^Sig[BI]", /proc/self/status]
  default-mounts:
    containers: [{probe: mounts}]
  default-devices:
    containers: [{probe: dev devices}]
  default-files:
    containers: [{probe: files modes network /var/run/secrets/kubernetes.io/serviceaccount}]
  environment:
    containers:
      - probe: environment
      - probe: environment
        image: user
        envFrom: [{configMapRef: {name: settings}}, {secretRef: {name: password}, prefix: S_}, {configMapRef: {name: absent, optional: true}}]
        env:
          - {name: BOTH, value: pod}
          - {name: a, value: "$(a) $$(a) $(FROM_IMAGE) $(LATER) $(MY_DB_SERVICE_PORT)"}
          - {name: LATER, value: first}
          - {name: LATER, value: second}
          - {name: HOSTNAME, value: mine}
          - {name: EMPTY}
          - {name: IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
          - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}
          - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory}}}
      - {probe: environment, image: no-path}
  terminal:
    enableServiceLinks: false
    containers:
      - {probe: environment descriptors dev, tty: true, stdin: true}
      - {probe: descriptors, stdin: true, securityContext: {runAsUser: 1000}}
  exec:
    until: Ready
    securityContext: {runAsUser: 1000, supplementalGroups: [7]}
    containers: [{run: exec sleep 600, workingDir: /tmp, env: [{name: A, value: b}]}]
    then:
      - exec -- probe process rlimits environment descriptors cgroup
      - exec -- grep ^Sig[BI] /proc/self/status
      - exec -- sh -c 'echo out; echo err >&2; exit 3'
      - exec -- sh -c 'kill -9 $$'
      - exec -- sh -c '(sleep 1; echo late) & echo early'
      - exec -- sh -c 'echo reopened >/dev/stdout'
      - exec -- absent
  services:
    until: Ready
    hostname: web
    subdomain: group
    containers: [{run: echo served >/tmp/index.html; exec httpd -f -p 8080 -h /tmp}]
    then:
      - exec -- timeout 10 wget -qO- http://own
      - exec -- timeout 10 wget -qO- http://web.group:8080
      - exec -- hostname -f

  # Security context.
  users:
    containers:
      - {probe: process, image: user}
      - {probe: process, image: numeric-user}
      - {probe: process, securityContext: {runAsUser: 1000}}
      - {probe: process, securityContext: {runAsUser: 4321}}
      - {probe: process, image: user, securityContext: {runAsGroup: 3000}}
      - {probe: process, image: numeric-user, securityContext: {runAsUser: 1000}}
  groups:
    securityContext: {runAsUser: 1000, runAsGroup: 3000, fsGroup: 4000, supplementalGroups: [5000, 2000]}
    containers: [{probe: process modes}]
  groups-strict:
    securityContext: {runAsUser: 1000, supplementalGroups: [5000], supplementalGroupsPolicy: Strict}
    containers: [{probe: process}]
  capabilities:
    containers:
      - {probe: process, securityContext: {capabilities: {drop: [ALL]}}}
      - {probe: process, securityContext: {capabilities: {add: [ALL], drop: [CHOWN]}}}
      - {probe: process, securityContext: {capabilities: {add: [CAP_NET_ADMIN, sys_time], drop: [CAP_CHOWN, net_raw]}}}
      - {probe: process, securityContext: {capabilities: {add: [NET_ADMIN], drop: [NET_ADMIN]}}}
      - {probe: process, securityContext: {runAsUser: 1000, capabilities: {drop: [all], add: [NET_BIND_SERVICE]}}}
  capability-unknown:
    containers: [{run: echo ran, securityContext: {capabilities: {drop: [NET_BIND]}}}]
  restricted:
    securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
    containers:
      - probe: process syscalls modes network root_mounts
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
  seccomp:
    securityContext: {seccompProfile: {type: RuntimeDefault}}
    containers:
      - {probe: process syscalls}
      - {probe: process syscalls, securityContext: {capabilities: {add: [SYS_ADMIN]}}}
      - {probe: process syscalls, securityContext: {seccompProfile: {type: Unconfined}}}
      - {probe: process, securityContext: {privileged: true}}
  privileged:
    containers: [{probe: process mounts dev devices, securityContext: {privileged: true}}]
  read-only-root:
    containers: [{probe: modes root_mounts, securityContext: {readOnlyRootFilesystem: true}}]
  sysctls:
    securityContext:
      sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "500"}, {name: net/ipv4/ip_local_port_range, value: 2000 3000}]
    containers: [{probe: network}]
  shared-processes:
    shareProcessNamespace: true
    containers: [{probe: process}]
  host-namespaces:
    hostNetwork: true
    hostPID: true
    hostIPC: true
    hostAliases: [{ip: 192.0.2.1, hostnames: [alias]}]
    containers: [{probe: process files root_mounts}, {run: echo $HOSTNAME}]
  user-namespace:
    hostUsers: false
    volumes: [{name: empty, emptyDir: {}}, {name: secret, secret: {secretName: password}}]
    containers: [{probe: process modes /v, volumeMounts: [{name: empty, mountPath: /v/empty}, {name: secret, mountPath: /v/secret}]}]
  names:
    hostname: web
    subdomain: group
    setHostnameAsFQDN: true
    hostAliases: [{ip: 192.0.2.1, hostnames: [one, two]}]
    dnsConfig: {nameservers: [192.0.2.53], searches: [example.test], options: [{name: ndots, value: "2"}, {name: edns0}]}
    containers: [{probe: files}, {run: echo $HOSTNAME}]
  resources:
    containers:
      - probe: cgroup
      - {probe: cgroup, resources: {requests: {cpu: 50m, memory: 200Mi}}}
      - {probe: cgroup, resources: {requests: {cpu: 1m, memory: 10Mi}, limits: {cpu: 250m, memory: 100M}}}
  cgroup-write:
    containers:
      - run: >-
          for file in /sys/fs/cgroup/memory/memory.memsw.limit_in_bytes /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max;
          do grep -qsx 31457280 $file && { echo 62914560 >$file; cat $file; }; done 2>&1; true
        resources: {limits: {memory: 30Mi}}
  resize:
    until: Ready
    containers: [{run: exec sleep 600, resources: {requests: {cpu: 10m, memory: 20Mi}, limits: {cpu: 500m, memory: 40Mi}}}]
    then:
      - >-
        patch --subresource resize -p '{"spec": {"containers": [{"name": "c0", "resources": {"limits": {"cpu": "1", "memory": "60Mi"}}}]}}'
      - wait --for jsonpath={.status.containerStatuses[0].resources.limits.memory}=60Mi
      - exec -- probe cgroup

  # Volumes.
  volumes: &volumes
    volumes:
      - {name: empty, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory, sizeLimit: 10Mi}}
      - {name: config, configMap: {name: settings, items: [{key: a, path: dir/a, mode: 0400}, {key: b.conf, path: b}]}}
      - {name: secret, secret: {secretName: password, defaultMode: 0400}}
      - {name: optional, secret: {secretName: absent, optional: true}}
      - {name: downward, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
      - {name: projected, projected: {sources: [{serviceAccountToken: {path: token}}, {secret: {name: password}}]}}
    containers:
      - probe: volume_mounts /v/empty /v/memory /v/config /v/secret /v/optional /v/downward /v/projected
        volumeMounts:
          - {name: empty, mountPath: /v/empty}
          - {name: memory, mountPath: /v/memory}
          - {name: config, mountPath: /v/config}
          - {name: secret, mountPath: /v/secret}
          - {name: optional, mountPath: /v/optional}
          - {name: downward, mountPath: /v/downward}
          - {name: projected, mountPath: /v/projected}
  volumes-user: {<<: *volumes, securityContext: {runAsUser: 1000}}
  volumes-fs-group: {<<: *volumes, securityContext: {runAsUser: 1000, fsGroup: 4000}}
  sub-paths: &sub-paths
    volumes: [{name: empty, emptyDir: {}}, {name: config, configMap: {name: settings}}]
    containers:
      - probe: volume_mounts /v /v/new /v/missing
        env: [{name: PART, value: part}]
        volumeMounts:
          - {name: empty, mountPath: /v/whole, readOnly: true}
          - {name: empty, mountPath: /v/new, subPath: x/y}
          - {name: empty, mountPath: /v/expanded, subPathExpr: $(PART)}
          - {name: config, mountPath: /v/file, subPath: a}
          - {name: config, mountPath: /v/missing, subPath: missing}
  sub-paths-fs-group: {<<: *sub-paths, securityContext: {runAsUser: 1000, fsGroup: 4000}}
  host-paths:
    volumes: [{name: file, hostPath: {path: /etc/os-release, type: File}}, {name: device, hostPath: {path: /dev/zero, type: CharDevice}}, {name: sys, hostPath: {path: /sys/kernel/mm}}]
    containers:
      - probe: volume_mounts
        volumeMounts:
          - {name: file, mountPath: /v/file, readOnly: true}
          - {name: device, mountPath: /v/device}
          - {name: sys, mountPath: /v/sys, readOnly: true, recursiveReadOnly: IfPossible}
  propagation:
    volumes: [{name: shared, emptyDir: {}}]
    containers:
      - run: touch /v/up; until test -e /v/mounted; do sleep 1; done; ls /v/inner; touch /v/seen
        volumeMounts: [{name: shared, mountPath: /v, mountPropagation: HostToContainer}]
      - run: >-
          until test -e /v/up; do sleep 1; done; mkdir /v/inner; mount -t tmpfs tmpfs /v/inner; touch /v/inner/propagated /v/mounted;
          until test -e /v/seen; do sleep 1; done; umount /v/inner
        volumeMounts: [{name: shared, mountPath: /v, mountPropagation: Bidirectional}]
        securityContext: {privileged: true}
  working-directory:
    volumes: [{name: empty, emptyDir: {}}]
    securityContext: {runAsUser: 1000}
    containers:
      - {run: pwd; stat -c '%A %u:%g' ., workingDir: /new/place}
      - {run: pwd; stat -c '%A %u:%g' ., workingDir: /v/src, volumeMounts: [{name: empty, mountPath: /v}]}

  # Images.
  image-volume:
    containers: [{probe: volume_mounts /v/data /v/absent, image: volume, securityContext: {readOnlyRootFilesystem: true}}]
  image-layers:
    volumes: [{name: config, configMap: {name: settings}}]
    containers:
      - {run: stat -c '%n %A %u:%g' /tmp /home/app, image: implied-parents}
      - {run: cat /etc/localtime, image: dangling-link, volumeMounts: [{name: config, mountPath: /etc/localtime, subPath: a}]}
  image-repeated-layer:
    containers: [{run: cat /etc/version, image: repeated-layer}]
  image-command:
    containers:
      - {image: entrypoint}
      - {image: entrypoint, args: [$(A), $$(A), $(B), ""], env: [{name: A, value: a b}]}
      - {image: entrypoint, command: [echo, command]}

  # Life cycle.
  exit-codes:
    containers:
      - {run: exit 0}
      - {run: exit 255}
      - {run: printf 'no newline' >/dev/termination-log; exit 1}
      - {run: seq 200; exit 1, terminationMessagePolicy: FallbackToLogsOnError}
      - {run: echo elsewhere >/tmp/end, terminationMessagePath: /tmp/end, securityContext: {runAsUser: 1000}}
  logs:
    containers: [{run: "echo one; sleep 1; echo two >&2; sleep 1; printf '\\377\\r\\n\\n'; head -c 40000 /dev/zero | tr '\\0' x; echo; printf unfinished"}]
    then: [logs --tail 1, logs --tail 2, logs --limit-bytes 5, logs --timestamps, logs --previous]
  out-of-memory:
    containers: [{run: exec dd if=/dev/zero of=/dev/null bs=100M count=1, resources: {limits: {memory: 30Mi}}}]
  out-of-memory-child:
    containers: [{run: "exec 2>&1; dd if=/dev/zero of=/dev/null bs=100M count=1; echo survived; sleep 2", resources: {limits: {memory: 30Mi}}}]
  init-failure:
    initContainers: [{run: echo first}, {run: exit 7}]
    containers: [{run: echo never}]
  sidecar:
    initContainers: [{run: trap 'echo stopped; exit 3' TERM; touch /tmp/up; sleep 600 & wait, restartPolicy: Always, startupProbe: {exec: {command: [cat, /tmp/up]}, periodSeconds: 1, timeoutSeconds: 10, initialDelaySeconds: 2}}]
    containers: [{run: echo main}]
  restart:
    until: Restarted
    restartPolicy: OnFailure
    volumes: [{name: empty, emptyDir: {}}]
    containers: [{run: ls /v /tmp; test -e /v/ran && exec sleep 600; touch /v/ran /tmp/ran; exit 1, volumeMounts: [{name: empty, mountPath: /v}]}]
    then: [logs --previous]
  crash-loop:
    until: CrashLoopBackOff
    settle: 0
    restartPolicy: Always
    containers: [{run: echo crash; exit 2}]
  deadline:
    activeDeadlineSeconds: 10
    containers: [{run: exec sleep 600}]
  deletion:
    until: Ready
    terminationGracePeriodSeconds: 6
    containers:
      - run: trap 'echo TERM >>/dev/termination-log; exit 0' TERM; sleep 600 & wait
        lifecycle: {preStop: {exec: {command: [sh, -c, echo preStop >>/dev/termination-log]}}}
      - {run: trap 'exit 10' USR1; sleep 600 & wait, image: stop-signal}
      - {run: exec sleep 600, lifecycle: {preStop: {exec: {command: ["false"]}}}}
    then: [delete --wait=false --output name]
  post-start-failure:
    containers: [{run: exec sleep 600, lifecycle: {postStart: {exec: {command: [sh, -c, echo broken; exit 1]}}}}]
  liveness-failure:
    containers: [{run: exec sleep 600, livenessProbe: {exec: {command: [sh, -c, echo sick; exit 1]}, periodSeconds: 1, timeoutSeconds: 10}}]
  startup-failure:
    until: Restarted
    restartPolicy: Always
    volumes: [{name: empty, emptyDir: {}}]
    containers:
      - run: trap 'touch /v/again; exit 0' TERM; sleep 600 & wait
        volumeMounts: [{name: empty, mountPath: /v}]
        startupProbe: {exec: {command: [cat, /v/again]}, periodSeconds: 1, timeoutSeconds: 10}
  liveness-cannot-run:
    until: Running
    settle: 10
    containers:
      - {run: exec sleep 600, livenessProbe: {exec: {command: [absent]}, periodSeconds: 1, timeoutSeconds: 10}}
      - {run: exec sleep 600, livenessProbe: {httpGet: {port: absent}, periodSeconds: 1}}
  readiness:
    until: Running
    settle: 10
    containers:
      - {run: exec sleep 600, env: [{name: FILE, value: /etc/passwd}], readinessProbe: {exec: {command: [cat, $(FILE)]}, periodSeconds: 2, timeoutSeconds: 10}}
      - {run: exec sleep 600, readinessProbe: {exec: {command: [sleep, "5"]}, periodSeconds: 2}}
      - {run: exec sleep 600, readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 2}}
      - {run: exec httpd -f -p 80, readinessProbe: {httpGet: {port: 80, path: /absent}, periodSeconds: 2, initialDelaySeconds: 3}}

  # Pods that cannot start.
  start-errors:
    volumes: [{name: config, configMap: {name: settings}}]
    containers:
      - {command: [absent]}
      - {command: [/etc/passwd]}
      - {command: [/v/b.conf], volumeMounts: [{name: config, mountPath: /etc/group}]}
      - {run: pwd, workingDir: /etc/passwd}
  bad-executable:
    volumes: [{name: empty, emptyDir: {}}]
    initContainers:
      - run: cd /v; echo text >format; echo '#!/absent' >interpreter; chmod +x *
        volumeMounts: &written [{name: empty, mountPath: /v}]
    containers: [{command: [/v/format], volumeMounts: *written}, {command: [/v/interpreter], volumeMounts: *written}]
  create-errors:
    containers: [{image: base}, {run: id, image: unknown-user}]
  configuration-errors:
    containers:
      - {run: id, securityContext: {runAsNonRoot: true}}
      - {run: id, securityContext: {runAsNonRoot: true}, image: user}
      - {run: id, envFrom: [{secretRef: {name: absent}}]}
      - {run: id, env: [{name: A, valueFrom: {configMapKeyRef: {name: settings, key: absent}}}]}
  image-errors:
    containers: [{image: absent}, {image: compare.test/Capitals:1}]
  pull-failure:
    until: ImagePullBackOff
    settle: 0
    containers: [{image: "127.0.0.1:1/absent:1", imagePullPolicy: Always}]
  mount-errors:
    until: ContainerCreating
    volumes: [{name: secret, secret: {secretName: absent}}, {name: host, hostPath: {path: /absent, type: Directory}}]
    containers: [{run: id, volumeMounts: [{name: secret, mountPath: /v/secret}, {name: host, mountPath: /v/host}]}]
  sysctl-forbidden:
    securityContext: {sysctls: [{name: net.core.somaxconn, value: "1024"}]}
    containers: [{run: id}]

  # Image configurations.
  image-empty-entrypoint: {containers: [{image: empty-entrypoint}, {image: empty-entrypoint, args: [echo, args]}]}
  image-lower-case: {containers: [{image: lower-case}, {image: lower-case, run: pwd}]}
  image-odd-environment: {enableServiceLinks: false, containers: [{image: odd-environment, probe: environment}]}
  image-named-group: {containers: [{image: named-group, probe: process}, {image: number-and-name, probe: process}]}
  image-root-group: {securityContext: {runAsNonRoot: true}, containers: [{image: root-group, probe: process}]}
  image-unknown-group: {containers: [{image: unknown-group, run: id}]}
  image-no-passwd: {containers: [{image: no-passwd, probe: process}]}
  image-linked-passwd: {containers: [{image: linked-passwd, probe: process}]}
  image-stop-signals:
    until: Ready
    terminationGracePeriodSeconds: 10
    containers:
      - {image: numeric-signal, run: trap 'exit 10' 10; sleep 600 & wait}
      - {image: realtime-signal, run: trap 'exit 37' 37; sleep 600 & wait}
    then: &delete [delete --wait=false --output name]

  # Image layers.
  image-whiteouts: {containers: [{image: whiteouts, probe: /v}]}
  image-special-modes: {containers: [{image: special-modes, probe: /v}]}
  image-dotted-names: {containers: [{image: dotted-names, probe: /v}]}
  image-root-mode: {containers: [{image: root-mode, run: "stat -c '%A %u:%g' /"}]}
  image-merged-usr: {containers: [{image: merged-usr, run: "stat -c %F /lib; ls /lib/ /usr/lib"}]}
  image-many-layers: {containers: [{image: many-layers, probe: /v}]}
  image-own-dev: {containers: [{image: image-dev, run: "stat -c %F /dev/null; ls /dev/own /proc/own /sys/own 2>&1"}]}
  image-rename-folder: {containers: [{run: "mv /home /moved; ls /moved; ln /etc/passwd /etc/same; stat -c %h /etc/passwd"}]}

  # VOLUME.
  image-volume-forms: {containers: [{image: volume-forms, probe: volume_mounts /v}]}
  image-volume-replaced:
    volumes: &empty [{name: empty, emptyDir: {}}]
    containers: [{image: volume, probe: volume_mounts /v/data, volumeMounts: [{name: empty, mountPath: /v/data/}]}]
  image-volume-below-mount:
    volumes: *empty
    containers: [{image: volume, probe: volume_mounts /v, volumeMounts: &at-v [{name: empty, mountPath: /v}]}]
  image-volume-above-mount:
    volumes: *empty
    containers: [{image: volume, probe: volume_mounts /v/data, volumeMounts: [{name: empty, mountPath: /v/data/inner}]}]
  image-volume-fs-group: {securityContext: {fsGroup: 4000}, containers: [{image: volume, probe: /v/data /v/absent}]}
  image-volume-user-namespace: {hostUsers: false, containers: [{image: volume, probe: /v/data /v/absent}]}
  image-volume-restart:
    until: Restarted
    restartPolicy: OnFailure
    volumes: *empty
    containers: [{image: volume, run: ls /v/data; test -e /w/ran && exec sleep 600; touch /w/ran /v/data/ran; exit 1, volumeMounts: [{name: empty, mountPath: /w}]}]

  # Mount points.
  mount-linked-network-files: {containers: [{image: linked-resolv-conf, probe: files}]}
  mount-without-run: {containers: [{image: no-run, run: cat /var/run/secrets/kubernetes.io/serviceaccount/namespace}]}
  mount-without-etc: {containers: [{image: no-etc, run: "stat -c '%n %A' /etc /etc/*; id"}]}
  mount-dangling-folder:
    volumes: *empty
    containers: [{image: linked-folder, run: "touch /v/data/x/file; find /srv", volumeMounts: [{name: empty, mountPath: /v/data/x}]}]
  mount-refused-targets:
    volumes: *empty
    containers:
      - {image: linked-folder, run: id, volumeMounts: [{name: empty, mountPath: /v/loop}]}
      - {image: linked-folder, run: id, volumeMounts: [{name: empty, mountPath: /v/proc}]}
      - {run: id, volumeMounts: [{name: empty, mountPath: /proc}]}
      - {run: id, volumeMounts: [{name: empty, mountPath: /}]}
  mount-file-on-folder:
    volumes: &scripts [{name: scripts, configMap: {name: scripts, defaultMode: 0755}}]
    containers: [{run: id, volumeMounts: [{name: scripts, mountPath: /home, subPath: hosts}]}]
  mount-path-forms:
    volumes: *empty
    containers:
      - probe: volume_mounts
        volumeMounts: [{name: empty, mountPath: v/relative}, {name: empty, mountPath: /v//double/}, {name: empty, mountPath: /v/x/../dots}, {name: empty, mountPath: "/v/a:b c"}]
  mount-inner-first:
    volumes: &two [{name: empty, emptyDir: {}}, {name: scripts, configMap: {name: scripts}}]
    containers: [{probe: volume_mounts /v, volumeMounts: [{name: scripts, mountPath: /v/a/b}, {name: empty, mountPath: /v}]}]
  mount-in-config-map:
    volumes: *two
    containers: [{probe: volume_mounts /v, volumeMounts: [{name: scripts, mountPath: /v}, {name: empty, mountPath: /v/conf.d/inner}]}]
  mount-file-in-secret:
    volumes: [{name: secret, secret: {secretName: scripts}}, {name: scripts, configMap: {name: scripts}}]
    containers: [{run: cat /v/hosts, volumeMounts: [{name: secret, mountPath: /v}, {name: scripts, mountPath: /v/hosts, subPath: hosts}]}]
  mount-secret-at-run-secrets:
    volumes: [{name: secret, secret: {secretName: scripts}}]
    containers: [{run: ls /run/secrets, volumeMounts: [{name: secret, mountPath: /run/secrets}]}]
  mount-at-run:
    volumes: *empty
    containers: [{run: ls /var/run/secrets/kubernetes.io/serviceaccount, volumeMounts: [{name: empty, mountPath: /run}]}]
  mount-at-var-run:
    volumes: *empty
    containers: [{run: ls /run/secrets/kubernetes.io/serviceaccount, volumeMounts: [{name: empty, mountPath: /var/run}]}]
  mount-at-etc:
    volumes: *empty
    containers: [{probe: files root_mounts, volumeMounts: [{name: empty, mountPath: /etc}]}]
  mount-own-network-files:
    volumes: *scripts
    containers: [{probe: files root_mounts, volumeMounts: [{name: scripts, mountPath: /etc/hosts, subPath: hosts}, {name: scripts, mountPath: /etc/resolv.conf, subPath: resolv.conf}]}]
  mount-shared-memory:
    volumes: [{name: shm, emptyDir: {medium: Memory, sizeLimit: 128Mi}}]
    containers: [{probe: root_mounts modes, volumeMounts: [{name: shm, mountPath: /dev/shm}]}]
  mount-below-dev:
    volumes: *empty
    containers: [{run: ls /dev, volumeMounts: [{name: empty, mountPath: /dev/inner}]}]
  mount-host-sys:
    volumes: [{name: sys, hostPath: {path: /sys}}]
    containers: [{run: "ls /sys/firmware; awk '$5 == \"/sys\" { last = $6 } END { print last }' /proc/mounts /proc/self/mountinfo", volumeMounts: [{name: sys, mountPath: /sys, readOnly: true}]}]
  mount-proc-file:
    volumes: *scripts
    containers: [{run: cat /proc/meminfo, volumeMounts: [{name: scripts, mountPath: /proc/meminfo, subPath: hosts}]}]
  mount-executables:
    volumes: [{name: scripts, configMap: {name: scripts, defaultMode: 0755}}, {name: secret, secret: {secretName: scripts, defaultMode: 0755}}]
    containers:
      - run: /v/a/run.sh; /v/b/run.sh; cp /bin/busybox /dev/shm/echo; /dev/shm/echo shm
        volumeMounts: [{name: scripts, mountPath: /v/a}, {name: secret, mountPath: /v/b}]

  # Volumes: special cases.
  volume-binary-data:
    volumes: [{name: scripts, configMap: {name: scripts}}, {name: nothing, configMap: {name: nothing}}, {name: secret, secret: {secretName: binary}}]
    containers: [{run: "od -An -tx1 /v/a/raw /v/c/nul /v/c/empty; ls /v/b", volumeMounts: [{name: scripts, mountPath: /v/a}, {name: nothing, mountPath: /v/b}, {name: secret, mountPath: /v/c}]}]
  volume-missing-key:
    until: ContainerCreating
    volumes: [{name: config, configMap: {name: settings, items: [{key: absent, path: a}]}}]
    containers: [{run: id, volumeMounts: [{name: config, mountPath: /v}]}]
  volume-optional-key:
    volumes: [{name: config, configMap: {name: settings, optional: true, items: [{key: absent, path: a}, {key: a, path: b}]}}]
    containers: [{probe: /v, volumeMounts: [{name: config, mountPath: /v}]}]
  volume-unused-missing:
    volumes: [{name: unused, secret: {secretName: absent}}]
    containers: [{run: echo ran}]
  volume-downward-resources:
    volumes:
      - name: downward
        downwardAPI:
          defaultMode: 0440
          items:
            - {path: cpu, resourceFieldRef: {containerName: c0, resource: limits.cpu}}
            - {path: memory, resourceFieldRef: {containerName: c0, resource: requests.memory, divisor: 1Mi}}
            - {path: label, fieldRef: {fieldPath: "metadata.labels['variant']"}}
            - {path: absent, fieldRef: {fieldPath: "metadata.annotations['absent']"}}
    containers: [{run: "cd /v; tail cpu memory label absent; stat -Lc %a cpu", resources: {limits: {cpu: 250m, memory: 50M}}, volumeMounts: [{name: downward, mountPath: /v}]}]
  volume-token-owners:
    volumes: [{name: token, projected: {defaultMode: 0400, sources: [{serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}}]}}]
    containers:
      - {probe: /v, securityContext: {runAsUser: 1000}, volumeMounts: &token [{name: token, mountPath: /v}]}
      - {probe: /v, securityContext: {runAsUser: 1001}, volumeMounts: *token}
  volume-memory-limit:
    volumes: [{name: memory, emptyDir: {medium: Memory}}]
    containers: [{probe: volume_mounts, resources: {limits: {memory: 40Mi}}, volumeMounts: [{name: memory, mountPath: /v}]}]
  volume-memory-full:
    volumes: [{name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}]
    containers: [{run: "head -c 2000000 /dev/zero 2>/dev/null >/v/file; stat -c %s /v/file; rm /v/file", volumeMounts: [{name: memory, mountPath: /v}]}]
  volume-host-path-types:
    until: ContainerCreating
    volumes: [{name: a, hostPath: {path: /etc, type: File}}, {name: b, hostPath: {path: /dev/null, type: Socket}}]
    containers: [{run: id, volumeMounts: [{name: a, mountPath: /v/a}, {name: b, mountPath: /v/b}]}]
  volume-sub-path-link:
    volumes: *empty
    initContainers: [{run: "mkdir /v/real; touch /v/real/file; ln -s real /v/inside; ln -s /etc /v/outside", volumeMounts: *at-v}]
    containers:
      - {run: ls /w, volumeMounts: [{name: empty, mountPath: /w, subPath: inside}]}
      - {run: ls /w, volumeMounts: [{name: empty, mountPath: /w, subPath: outside}]}
  volume-sub-path-forms:
    volumes: *empty
    containers:
      - {probe: /v, volumeMounts: [{name: empty, mountPath: /v/dot, subPath: .}, {name: empty, mountPath: /v/slash, subPath: ./a//b/}]}
      - {run: id, volumeMounts: [{name: empty, mountPath: /v, subPathExpr: $(ABSENT)}]}
  volume-image:
    volumes: [{name: image, image: {reference: compare.test/volume:1, pullPolicy: Never}}]
    containers: [{run: "cat /w/v/data/seed; touch /w/x 2>&1; ls /x", volumeMounts: [{name: image, mountPath: /w}, {name: image, mountPath: /x, subPath: v/data}]}]
  token-not-mounted: {serviceAccountName: quiet, containers: [{run: ls /run}]}

  # Programs and working directories.
  program-search: {containers: [{image: shadowed-program, command: [echo, found]}]}
  program-crlf: {containers: [{image: shadowed-program, command: [script]}]}
  program-not-for-user: {containers: [{image: shadowed-program, command: [/b/closed], securityContext: {runAsUser: 1000, capabilities: {drop: [ALL]}}}]}
  program-forms:
    containers: [{command: [./echo, relative], workingDir: /bin}, {command: [/tmp]}, {command: [echo words]}, {command: [""]}, {command: [echo], env: [{name: PATH, value: ""}]}]
  working-directory-closed:
    until: Ready
    containers: [{run: exec sleep 600, workingDir: /root, securityContext: {runAsUser: 1000, capabilities: {drop: [ALL]}}}]
    then: [exec -- pwd]
  working-directory-read-only: {containers: [{run: pwd, workingDir: /new/, securityContext: {readOnlyRootFilesystem: true}}]}
  working-directory-in-config-map:
    volumes: *scripts
    containers: [{run: pwd, workingDir: /v/absent, volumeMounts: [{name: scripts, mountPath: /v}]}]
  working-directory-removed:
    until: Ready
    containers: [{run: cd /; rmdir /work; exec sleep 600, workingDir: /work}]
    then: [exec -- pwd]

  # Environment.
  environment-names:
    enableServiceLinks: false
    containers: [{probe: environment, env: [{name: a.b-c, value: x}, {name: "1 2", value: "line\nbreak"}, {name: HOME, value: ""}, {name: KUBERNETES_SERVICE_HOST, value: own}]}]
  environment-fields:
    containers:
      - run: env | grep ^F_ | sort
        env:
          - {name: F_ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
          - {name: F_HOSTS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
          - {name: F_LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['absent']"}}}
          - {name: F_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          - {name: F_OPTIONAL, valueFrom: {secretKeyRef: {name: password, key: absent, optional: true}}}
          - {name: F_ROUNDED, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
          - {name: F_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        resources: {requests: {cpu: 10m}}
  environment-binary: {containers: [{run: id, envFrom: [{secretRef: {name: binary}}]}, {run: env | grep -c ^raw, envFrom: [{configMapRef: {name: scripts}}]}]}
  environment-expansion:
    containers: [{command: [echo], args: ["$(A", "$()", "$$$(A)", "$(A)$(A)", "$A", "$(HOSTNAME)", "$(PATH)", "$", "$(KUBERNETES_SERVICE_PORT)"], env: [{name: A, value: $(A)}]}]

  # Devices, privileges and namespaces.
  tun-device:
    volumes: [{name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}]
    containers: [{run: "tunctl -t tap0; ip -o link | grep -c tap0", securityContext: {capabilities: {add: [NET_ADMIN]}}, volumeMounts: [{name: tun, mountPath: /dev/net/tun}]}]
  unmasked-proc: {hostUsers: false, containers: [{run: "grep -c ' /proc/' /proc/self/mountinfo", securityContext: {procMount: Unmasked}}]}
  privileged-user: {containers: [{probe: process, securityContext: {privileged: true, runAsUser: 1000}}]}
  privileged-sysctl: {containers: [{run: "sysctl -w net.core.somaxconn=999", securityContext: {privileged: true}}, {run: "sysctl -w net.core.somaxconn=999 2>&1", securityContext: {capabilities: {add: [NET_ADMIN]}}}]}
  safe-sysctls:
    securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}, {name: net.ipv4.tcp_keepalive_time, value: "99"}, {name: net.ipv4.tcp_rmem, value: 4096 87380 999999}]}
    containers: [{run: sysctl kernel.shm_rmid_forced net.ipv4.tcp_keepalive_time net.ipv4.tcp_rmem}]
  seccomp-missing-profile: {containers: [{run: id, securityContext: {seccompProfile: {type: Localhost, localhostProfile: absent.json}}}]}
  shared-memory-of-pod:
    initContainers: [{run: echo shared >/dev/shm/file; echo 192.0.2.7 added >>/etc/hosts; echo options added >>/etc/resolv.conf}]
    containers: [{run: cat /dev/shm/file; grep -h added /etc/hosts /etc/resolv.conf}]
  shared-processes-signal:
    shareProcessNamespace: true
    containers: [{command: [sleep, "601"]}, {run: "until killall -q sleep; do usleep 100000; done; cat /proc/1/comm"}]
  ping-as-user: {containers: [{run: "ping -c1 127.0.0.1 >/dev/null 2>&1; echo $?"}, {run: "cat /proc/sys/net/ipv4/ping_group_range", securityContext: {runAsUser: 1000}}]}

  # Names and network.
  dns-default: {dnsPolicy: Default, containers: [{run: cat /etc/resolv.conf}]}
  dns-none: {dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.1], searches: [., a.test.], options: [{name: single-request}, {name: timeout, value: ""}]}, containers: [{run: cat /etc/resolv.conf}]}
  dns-host-network: {hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet, containers: [{run: cat /etc/resolv.conf; nslookup -type=a kubernetes.default.svc.cluster.local | grep -c ^Name}]}
  dns-many-servers: {dnsConfig: {nameservers: [192.0.2.1, 192.0.2.2, 192.0.2.3]}, containers: [{run: cat /etc/resolv.conf}]}
  dns-records:
    containers:
      - env: [{name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
        run: >-
          for query in "a alias.$NS.svc" "srv _sql-port._tcp.my-db.$NS.svc" "aaaa my-db.$NS.svc" "a absent.$NS.svc" "a 192-0-2-1.$NS.pod" "a MY-DB.$NS.svc";
          do nslookup -type=$query.cluster.local 2>&1 | tail -n +4 | grep .; done; true
  hostname-too-long: {until: ContainerCreating, hostname: a-name-that-is-too-long-for-the-kernel, subdomain: group, setHostnameAsFQDN: true, containers: [{run: hostname}]}
  a-pod-name-with-the-sixty-three-characters-that-labels-may-have: {containers: [{run: hostname; tail -n1 /etc/hosts}]}
  pod.name.with.dots: {containers: [{run: hostname; tail -n1 /etc/hosts}]}
  service-named-port:
    until: Ready
    containers: [{run: &web echo served >/tmp/index.html; mkdir /tmp/folder; echo inner >/tmp/folder/index.html; exec httpd -f -p 8080 -h /tmp, ports: [{name: http, containerPort: 8080}]}]
    then: ["exec -- timeout 10 wget -qO- http://named-port"]
  service-not-ready:
    until: Running
    containers: [{run: *web, readinessProbe: {exec: {command: ["false"]}}}]
    then: ["exec -- timeout 10 wget -qO- http://early:8080"]
  host-port:
    until: Ready
    containers: [{run: *web, ports: [{containerPort: 8080, hostPort: 18080}], env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]}]
    then: ["exec -- sh -c 'timeout 10 wget -qO- http://$NODE:18080'"]

  # Probes and hooks.
  probe-redirect: {until: Ready, containers: [{run: *web, readinessProbe: {httpGet: {port: 8080, path: /folder}, initialDelaySeconds: 3, periodSeconds: 2, timeoutSeconds: 10}}]}
  probe-path-forms: {until: Ready, containers: [{run: *web, readinessProbe: {httpGet: {port: 8080, path: "index.html?a=b%20c#d"}, initialDelaySeconds: 3, periodSeconds: 2, timeoutSeconds: 10}}]}
  probe-request:
    until: Running
    settle: 20
    containers:
      - run: "sleep 5 | nc -l -p 8080 | tr -d '\\r' | sort; exec sleep 600"
        readinessProbe: {httpGet: {port: 8080, path: /a b, httpHeaders: [{name: x-twice, value: a}, {name: X-Twice, value: b}, {name: Host, value: own}, {name: Accept, value: ""}]}, initialDelaySeconds: 3, periodSeconds: 2}
  probe-grpc-closed: {until: Running, settle: 8, containers: [{run: exec sleep 600, readinessProbe: {grpc: {port: 81}, periodSeconds: 2}}]}
  probe-own-grace:
    terminationGracePeriodSeconds: 600
    containers: [{run: exec sleep 600, livenessProbe: {exec: {command: ["false"]}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 1, terminationGracePeriodSeconds: 2}}]
  probe-startup-gates-others:
    until: Running
    settle: 8
    containers: [{run: exec sleep 600, startupProbe: {exec: {command: ["false"]}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 600}, livenessProbe: {exec: {command: ["false"]}, periodSeconds: 1}}]
  readiness-gate: {until: ContainersReady, readinessGates: [{conditionType: example.test/gate}], containers: [{run: exec sleep 600}]}
  hook-not-found:
    until: Ready
    initContainers: [{run: *web, restartPolicy: Always, startupProbe: {tcpSocket: {port: 8080}, initialDelaySeconds: 2, periodSeconds: 1}}]
    containers: [{run: exec sleep 600, lifecycle: {postStart: {httpGet: {port: 8080, path: /absent}}}}]
  hook-refused: {containers: [{run: exec sleep 600, lifecycle: {postStart: {httpGet: {port: 81}}}}]}
  hook-variables:
    until: Ready
    containers: [{run: exec sleep 600, env: [{name: A, value: a}], lifecycle: {postStart: {exec: {command: [sh, -c, "echo '$(A)' $A >/tmp/hook"]}}}}]
    then: [exec -- cat /tmp/hook]
  hook-sleep:
    until: Ready
    terminationGracePeriodSeconds: 20
    containers: [{run: trap 'exit 4' TERM; sleep 600 & wait, lifecycle: {postStart: {sleep: {seconds: 1}}, preStop: {sleep: {seconds: 2}}}}]
    then: *delete
  hook-outlasts-grace:
    until: Ready
    containers: [{run: trap 'exit 4' TERM; sleep 600 & wait, lifecycle: {preStop: {exec: {command: [sleep, "600"]}}}}]
    then: *delete

  # Life cycle: special cases.
  sidecars-stop-last:
    until: Ready
    terminationGracePeriodSeconds: 20
    volumes: *empty
    initContainers:
      - {run: "trap 'cat /v/order >/dev/termination-log; exit 0' TERM; sleep 600 & wait", restartPolicy: Always, volumeMounts: *at-v}
      - {run: "trap 'sleep 1; echo second >>/v/order; exit 0' TERM; sleep 600 & wait", restartPolicy: Always, volumeMounts: *at-v}
    containers: [{run: "trap 'sleep 2; echo main >>/v/order; exit 0' TERM; sleep 600 & wait", volumeMounts: *at-v}]
    then: *delete
  init-retried:
    restartPolicy: OnFailure
    volumes: *empty
    initContainers: [{run: test -e /v/ran || ! touch /v/ran, volumeMounts: *at-v}]
    containers: [{run: echo main}]
  restart-rule:
    volumes: *empty
    containers:
      - run: test -e /v/ran && exit 3; touch /v/ran; exit 42
        volumeMounts: *at-v
        restartPolicy: Never
        restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]
  deletion-while-pending: {until: CreateContainerConfigError, containers: [{run: id, envFrom: [{secretRef: {name: absent}}]}], then: *delete}
  deletion-while-initializing:
    until: PodReadyToStartContainers
    initContainers: [{run: exec sleep 600}]
    containers: [{run: id}]
    then: *delete
  image-change:
    until: Ready
    restartPolicy: Always
    containers: [{run: id -u; exec sleep 600}]
    then: ["patch -p '{\"spec\": {\"containers\": [{\"name\": \"c0\", \"image\": \"compare.test/user:1\"}]}}'", "wait --for jsonpath={.status.containerStatuses[0].restartCount}=1", wait --for condition=Ready, logs]
  ephemeral-container:
    until: Ready
    containers: [{command: [sleep, "600"]}]
    then:
      - debug -q --profile general -c debugger --image compare.test/base:1 --image-pull-policy Never --target c0 -- cat /proc/1/comm
      - wait --for jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.exitCode}=0
      - logs -c debugger
  message-too-long: {containers: [{run: "head -c 5000 /dev/zero | tr '\\0' x >/dev/termination-log; echo end >>/dev/termination-log"}]}
  messages-of-many:
    containers: [&long {run: "head -c 4096 /dev/zero | tr '\\0' x >/dev/termination-log"}, {<<: *long}, {<<: *long}, {<<: *long}]
  killed-by-signal: {shareProcessNamespace: true, containers: [{run: kill -SEGV $$}]}
  background-process: {containers: [{run: "(sleep 2; echo late) & echo early"}]}
  closed-output: {until: Ready, containers: [{run: "echo last; exec >&- 2>&-; exec sleep 600"}]}
  logs-options:
    containers: [{run: seq 5}]
    then: [logs --tail 0, logs --follow, logs --since 1h, "logs --since-time 2999-01-01T00:00:00Z", logs --tail 2 --limit-bytes 3, logs -c absent]
  terminal-output: {containers: [{run: "tty; stty size; printf 'a\\nb'", tty: true}]}
  exec-forms:
    until: Ready
    containers: [{image: shadowed-program, run: exec sleep 600}]
    then: [exec -- script, exec -- /tmp, exec -i -- cat, exec -- sh -c umask, "exec -- sh -c 'echo log >/proc/1/fd/1'", logs]
  exec-after-end: {containers: [{run: "true"}], then: [exec -- id]}

  # Resources.
  guaranteed: {containers: [{probe: cgroup, resources: {limits: {cpu: 100m, memory: 30Mi}}}]}
  cpu-quota: {containers: [{run: cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us, resources: {requests: {cpu: 1m}, limits: {cpu: 95m}}}]}
  empty-dir-within-limit:
    volumes: [{name: empty, emptyDir: {sizeLimit: 1Mi}}]
    until: Running
    containers: [{run: "head -c 500000 /dev/zero >/v/file; exec sleep 600", volumeMounts: *at-v}]
  cgroup-tree:
    pods:
      tree-best-effort: {containers: [{run: exec sleep 900}]}
      tree-guaranteed: {containers: [{run: exec sleep 900, resources: {limits: {cpu: 200m, memory: 50Mi}}}]}
      tree-memory-only: {containers: [{run: exec sleep 900, resources: {requests: {memory: 20Mi}}}]}
      tree-partly-limited:
        containers:
          - {run: exec sleep 900, resources: {requests: {cpu: 100m, memory: 20Mi}, limits: {cpu: 500m, memory: 40Mi}}}
          - {run: exec sleep 900, resources: {requests: {cpu: 30m}}}
      tree-sidecar:
        initContainers:
          - {run: exec sleep 900, restartPolicy: Always, resources: {requests: {cpu: 20m}, limits: {cpu: 100m, memory: 20Mi}}}
          - {run: "true", resources: {requests: {cpu: 150m}, limits: {cpu: 300m, memory: 60Mi}}}
        containers: [{run: exec sleep 900, resources: {requests: {cpu: 50m}, limits: {cpu: 100m, memory: 30Mi}}}]
      tree-pod-level:
        resources: {requests: {cpu: 100m, memory: 30Mi}, limits: {cpu: 400m, memory: 80Mi}}
        containers: [{run: exec sleep 900}, {run: exec sleep 900, resources: {requests: {cpu: 10m}, limits: {memory: 20Mi}}}]
      tree-resized: {containers: [{run: exec sleep 900, resources: {requests: {cpu: 100m, memory: 20Mi}, limits: {cpu: 200m, memory: 40Mi}}}]}
      tree-deleted: {containers: [{run: exec sleep 900, resources: {requests: {cpu: 70m}}}]}
    resize:
      tree-resized: '{"spec": {"containers": [{"name": "c0", "resources": {"requests": {"cpu": "250m"}, "limits": {"cpu": "1", "memory": "60Mi"}}}]}}'
    delete: [tree-deleted]

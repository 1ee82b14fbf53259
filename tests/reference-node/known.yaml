# The differences that do not fail a comparison. docs/compatibility.md explains those that do not come from the test's setup.
#
# An entry covers a difference if each of its regular expressions matches the whole text:
#   pods                 the variant's name
#   keys                 "CLASS KEY", as compare prints them
#   reference, coracle   the value of that side, or "(absent)"; any value by default

# Containers.
- reason: Capabilities with the prefix CAP_ are added and dropped.
  pods: capabilities
  keys: process Cap(Bnd|Eff|Prm)
  reference: .*05fb
  coracle: .*15fa
- reason: The reference passes on signal 32 as ignored if glibc's posix_spawn has started one of its ancestors.
  pods: default-process
  keys: output text
  reference: SigBlk:\t0{16}\|SigIgn:\t0{8}80{7}
  coracle: SigBlk:\t0{16}\|SigIgn:\t0{16}
- reason: On a busy machine the reference gives up waiting for its own cache, and mounts the volume at its next attempt.
  pods: .*
  keys: events Warning FailedMount
  reference: '(( \| )?MountVolume\.SetUp failed for volume "[^"]+" : \[?(failed to sync (configmap|secret) cache: timed out waiting for the condition(, )?)+\]?)+'
  coracle: \(absent\)
- reason: An unknown capability has an event.
  pods: capability-unknown
  keys: events Warning UnknownCapability
  reference: \(absent\)
- reason: /etc/hosts is written once for each sandbox.
  pods: shared-memory-of-pod
  keys: output text
  reference: shared\|options added
  coracle: shared\|192\.0\.2\.7 added\|options added
- reason: Containers join only the hierarchies of cgroup v1 that have a controller.
  pods: default-mounts|privileged
  keys: mounts /sys/fs/cgroup/systemd
  coracle: \(absent\)
- reason: A hostPath at /sys is mounted over the default.
  pods: mount-host-sys
  keys: output text
  coracle: ro,nosuid,nodev,noexec,relatime
- reason: /dev/shm belongs to the root of a pod's user namespace.
  pods: user-namespace
  keys: modes /dev/shm
  coracle: drwxrwxrwt 0:0 works
- reason: The compared containerd ignores the subPath of an image volume.
  pods: volume-image
  keys: outcome state
  coracle: terminated Completed 0
- reason: The compared containerd ignores the subPath of an image volume, and shows the whole image.
  pods: volume-image
  keys: output text
  reference: .*\|bin\|etc\|.*
  coracle: .*\|seed
- reason: containerd can miss an out-of-memory kill with cgroup v1.
  pods: out-of-memory(-child)?|volume-memory-full
  keys: outcome state
  reference: terminated Error 137
  coracle: terminated OOMKilled 137
- reason: On a machine whose mounts are private, the pod runs with an event.
  pods: propagation
  keys: events Warning MountNotShared
  reference: \(absent\)

# The kubelet.
- reason: With cgroup v2, an empty cpuset inherits all processors, which upstream lists.
  pods: cgroup-tree
  keys: cgroup tree cpuset\.cpus
  reference: 0(-\d+)?
  coracle: ""
- reason: The grace period of a probe applies with restartPolicy Never.
  pods: probe-own-grace
  keys: outcome state
  reference: running
  coracle: terminated Error 137
- reason: A retried container that has completed keeps its last state.
  pods: init-retried
  keys: status lastState\..*
  reference: \(absent\)
- reason: Upstream shows the value that cgroup v1 has for no memory limit.
  pods: .*
  keys: status resources\.limits\.memory
  reference: 9007199254740988Ki
- reason: Timing decides what upstream shows as the resources of a pod that has ended. The pod of `resize` keeps running.
  pods: (?!resize$).*
  keys: status resources\..*
- reason: Upstream writes the options of resolv.conf in random order.
  pods: names
  keys: files /etc/resolv\.conf
  reference: .*\|options edns0 ndots:2\|
  coracle: .*\|options ndots:2 edns0\|

# Wording.
- reason: These messages come from containerd or runc.
  pods: .*
  keys: (status|event|error) message .*
  reference: .*(containerd (task|container)|OCI runtime|failed to generate container|failed to pull and unpack image).*
  coracle: (?!\(absent\)).*
- reason: Timing decides whether the server closes the connection before the probe's timeout.
  pods: probe-request
  keys: event message Warning Unhealthy
  reference: .*(EOF|deadline exceeded).*
  coracle: .*(EOF|deadline exceeded).*
- reason: A gRPC probe that is refused fails at once.
  pods: probe-grpc-closed
  keys: event message Warning Unhealthy
  coracle: .*connection refused
- reason: The event names the failed probe as the cause.
  pods: liveness-failure
  keys: event message Normal Killing
  reference: Stopping container c0
  coracle: Container c0 failed liveness probe

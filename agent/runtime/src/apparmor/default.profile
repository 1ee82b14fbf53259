# What containers may do on a node with AppArmor unless their pod names another profile or they are privileged. It repeats
# what capabilities, read-only paths and masks forbid already, so that a mistake in one of them is not enough to get out.
#
# `tests/generators/apparmor-profile` compiles it to `default.bin`, which the agent loads into the kernel.

profile coracle-default flags=(attach_disconnected, mediate_deleted) {
  network,
  capability,
  file,
  umount,
  deny mount,

  # The node's processes may end and look at containers; containers may do so among themselves.
  # AppArmor 4 gives runc and crun profiles of their own. The kernel may stack the starter's label on a container's,
  # as in `coracle-default//&unconfined`, and such a peer does not match the plain name.
  signal (receive) peer={unconfined,runc,crun},
  signal (send, receive) peer=coracle-default{,//&*},
  ptrace (tracedby, readby) peer={unconfined,runc,crun},
  ptrace (trace, read, tracedby, readby) peer=coracle-default{,//&*},

  # Of /proc, processes and the settings of System V IPC may be written.
  deny /proc/[^0-9s]** wlkx,
  deny /proc/s[^y]** wlkx,
  deny /proc/sys[^/]** wlkx,
  deny /proc/sys/[^k]** wlkx,
  deny /proc/sys/kernel/{[^ms]**,m[^s]**,s[^eh]**,se[^m]**} wlkx,
  deny /proc/{kcore,sysrq-trigger} r,

  # Of /sys, control groups may be written.
  deny /sys/[^f]** wlkx,
  deny /sys/f[^s]** wlkx,
  deny /sys/fs/[^c]** wlkx,
  deny /sys/fs/c[^g]** wlkx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** r,
}

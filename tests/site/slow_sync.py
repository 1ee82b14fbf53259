"""slow_sync.py MILLISECONDS COMMAND...: executes a command whose syncs each wait that long before they begin. As root.

A seccomp filter hands the calls to a supervisor (seccomp_unotify(2)). Unlike a tracer, it costs other calls nothing, covers all
threads and descendants, and leaves ptrace to the tests. The supervisor ends with the last process that has the filter.
"""

import collections
import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import select
import signal
import socket
import struct
import sys
import time

# The audit architecture, the number of seccomp, and those of fsync, fdatasync and syncfs.
ARCHITECTURES = {"x86_64": (0xC000003E, 317, (74, 75, 306)), "aarch64": (0xC00000B7, 277, (82, 83, 267))}
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
SECCOMP_RET_ALLOW, SECCOMP_RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
SECCOMP_SET_MODE_FILTER = 1
NEW_LISTENER = 1 << 3
# From Linux 5.19 on: as with a real disk, a signal does not interrupt the wait.
WAIT_KILLABLE_RECV = 1 << 5
NOTIF_RECV, NOTIF_SEND = 0xC0502100, 0xC0182101
NOTIFICATION_SIZE = 80
CONTINUE = 1


def install_filter() -> int:
    """Returns the descriptor on which the syncs of this process are reported."""
    architecture, seccomp, syncs = ARCHITECTURES[platform.machine()]
    program = [(BPF_LOAD, 0, 0, 4), (BPF_JUMP_IF_EQUAL, 0, len(syncs) + 1, architecture), (BPF_LOAD, 0, 0, 0)]
    program += [(BPF_JUMP_IF_EQUAL, len(syncs) - index, 0, number) for index, number in enumerate(syncs)]
    program += [(BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW), (BPF_RETURN, 0, 0, SECCOMP_RET_USER_NOTIF)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    listener = libc.syscall(seccomp, SECCOMP_SET_MODE_FILTER, NEW_LISTENER | WAIT_KILLABLE_RECV, header)
    if listener < 0 and ctypes.get_errno() == errno.EINVAL:
        listener = libc.syscall(seccomp, SECCOMP_SET_MODE_FILTER, NEW_LISTENER, header)
    if listener < 0:
        sys.exit(f"slow_sync.py: failed to install the seccomp filter: {os.strerror(ctypes.get_errno())}")
    return listener


def supervise(listener: int, delay: float) -> None:
    waiting: collections.deque[tuple[float, bytes]] = collections.deque()
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    while True:
        events = poll.poll(max(0, waiting[0][0] - time.monotonic()) * 1000 if waiting else None)
        if events and events[0][1] & select.POLLHUP:
            return
        # The caller of a sync can be killed at any time.
        with contextlib.suppress(FileNotFoundError):
            if events:
                notification = bytearray(NOTIFICATION_SIZE)
                fcntl.ioctl(listener, NOTIF_RECV, notification)
                waiting.append((time.monotonic() + delay, bytes(notification[:8])))
            while waiting and waiting[0][0] <= time.monotonic():
                fcntl.ioctl(listener, NOTIF_SEND, waiting.popleft()[1] + struct.pack("qiI", 0, 0, CONTINUE))


def start_supervisor(delay: float) -> socket.socket:
    """Returns the socket on which it expects the listener. It is no child of the command, and does not have the filter."""
    ours, theirs = socket.socketpair()
    child = os.fork()
    if child:
        theirs.close()
        os.waitpid(child, 0)
        return ours
    ours.close()
    os.setsid()
    if os.fork() == 0:
        # Whoever reads the command's output must not wait for the supervisor.
        os.closerange(0, 3)
        for listener in socket.recv_fds(theirs, 1, 1)[1]:
            supervise(listener, delay)
    os._exit(0)


def main() -> None:
    milliseconds, *command = sys.argv[1:]
    supervisor = start_supervisor(int(milliseconds) / 1000)
    socket.send_fds(supervisor, [b"."], [install_filter()])
    # Python ignores these, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()

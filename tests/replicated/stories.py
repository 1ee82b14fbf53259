"""What users do with a replicated volume. Each story gets the cluster and a namespace of its own."""

import re
import shlex
import time
from collections.abc import Callable

from cluster import PID_FILE, Cluster
from guests import Guest, cut_power
from hosts import Unavailable, attempt, eventually, run
from workloads import Claim, Writer, await_no_devices, require_all

# FREEZE_MAX of the product, and the time to notice the lost peer and to give up.
FREEZE_BOUND_SECONDS = 45 + 30
HELPER = "/sys/module/drbd/parameters/usermode_helper"
# In /sys/block/DEVICE/stat.
FLUSHES_FIELD = 15

type Story = Callable[[Cluster, str], None]
STORIES: dict[str, Story] = {}


def story(function: Story) -> Story:
    STORIES[function.__name__] = function
    return function


def started_writer(cluster: Cluster, namespace: str) -> Writer:
    writer = Writer(cluster, namespace)
    writer.claim.create()
    writer.deploy()
    require_replicated(writer)
    return writer


def require_replicated(writer: Writer) -> None:
    writer.claim.await_health()
    writer.await_service()
    writer.verify()
    assert device_of(writer).startswith("/dev/drbd"), "the pod writes past DRBD"


def device_of(writer: Writer) -> str:
    return writer.execute("busybox awk '$2 == \"/data\" { print $1 }' /proc/mounts")


def await_finding(cluster: Cluster, *codes: str) -> None:
    eventually(f"`coracle status` reports {' or '.join(codes)}", lambda: any(map(cluster.reports, codes)), interval=3)


@story
def waiting(cluster: Cluster, namespace: str) -> None:
    """With two voters, a claim waits and says why, until the third has joined."""
    assert not cluster.guests["s3"].folder.exists(), "this story needs a cluster of `up --members 2`"
    writer = Writer(cluster, namespace)
    writer.claim.create()
    writer.deploy()
    await_finding(cluster, "volume-not-replicated")
    assert not writer.acks(), "the pod has started"
    cluster.join(cluster.guests["s3"])
    require_replicated(writer)


@story
def drain(cluster: Cluster, namespace: str) -> None:
    """A drain hands the volume over, and both copies stay current."""
    writer = started_writer(cluster, namespace)
    for _ in range(2):
        primary, secondary, start = writer.claim.primary(), writer.claim.secondary(), time.time()
        cluster.kubectl("drain", primary.name, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=120s")
        writer.await_service()
        print(f"  the handover paused the writer for {writer.longest_pause(start):.1f} s")
        assert writer.claim.primary() is secondary
        cluster.kubectl("uncordon", primary.name)
        require_replicated(writer)


@story
def shutdown(cluster: Cluster, namespace: str) -> None:
    """A machine that shuts down without a drain hands the volume over too, with what was not synced."""
    writer = started_writer(cluster, namespace)
    for _ in range(2):
        # Each file has its own write, so the sync takes longer than the leader's reaction.
        writer.execute("busybox rm -rf /data/many; busybox mkdir /data/many; for n in $(busybox seq 1000); do echo $n >/data/many/$n; done")
        primary, secondary, start = writer.claim.primary(), writer.claim.secondary(), time.time()
        primary.run("coracle stop-pods")
        cluster.stop(primary, "TERM")
        cut_power(primary)
        writer.await_service()
        print(f"  the shutdown paused the writer for {writer.longest_pause(start):.1f} s")
        assert writer.claim.primary() is secondary
        assert len(writer.execute("busybox cat /data/many/*").split()) == 1000, "files are empty"
        cluster.boot(primary)
        cluster.await_ready(primary)
        require_replicated(writer)
    reasons = {event["reason"] for event in cluster.get(f"namespaces/{namespace}/events")["items"]}
    assert reasons & {"HandedOver", "FailedOver"} == {"HandedOver"}, reasons


@story
def flushes(cluster: Cluster, namespace: str) -> None:
    """Each write leaves the caches of both drives, and no flush passes DRBD, where it could hang in a freeze."""
    claim, writes = Claim(cluster, namespace, "data"), 300
    claim.create(node=cluster.nodes[0])
    claim.await_health()
    guests = claim.primary(), claim.secondary()

    def count(device: str) -> list[int]:
        return [int(guest.run(f"cat /sys/block/{device}/stat").split()[FLUSHES_FIELD]) for guest in guests]

    image = "$(basename $(losetup --list --noheadings --output NAME,BACK-FILE | grep -oP '^\\S+(?=.*/ext4.img)'))"
    of_image, of_drive = count(image), count("ubda")
    file = f"/run/coracle-replicated/{claim.volume()}/data/file"
    guests[0].run(f"dd if=/dev/zero of={file} bs=4k count={writes} oflag=direct")
    flushed = [after - before for before, after in zip(of_drive, count("ubda"), strict=True)]
    assert min(flushed) >= writes, f"the drives were flushed {flushed} times for {writes} writes"
    guests[0].run(f"dd if=/dev/zero of={file} bs=4k count=10 oflag=dsync conv=notrunc; sync")
    assert count(image) == of_image, "flushes have reached the image"


@story
def restart(cluster: Cluster, namespace: str) -> None:
    """Neither a restart nor a kill of Coracle interrupts the I/O."""
    writer = started_writer(cluster, namespace)
    guests = writer.claim.primary(), writer.claim.secondary()

    def transitions() -> list[str]:
        return [guest.run("dmesg | grep -E 'drbd.*(conn|susp|role)\\('") for guest in guests]

    before = transitions()
    for guest in guests:
        for signal in ("TERM", "KILL"):
            cluster.stop(guest, signal)
            writer.await_service()
            cluster.start(guest)
            cluster.await_ready(guest)
            require_replicated(writer)
    assert transitions() == before, "the kernels have lost their connection"
    assert len({ack.writer for ack in writer.acks()}) == 1, "the writer was restarted"


@story
def growth(cluster: Cluster, namespace: str) -> None:
    """The size is a limit, and grows while the pod runs."""
    writer = started_writer(cluster, namespace)
    fill = "busybox fallocate -l 100M /data/large 2>&1 || true; busybox rm /data/large"
    assert "No space left" in writer.execute(fill), "a volume of 64Mi took 100M"
    writer.await_service()
    request = '{"spec": {"resources": {"requests": {"storage": "192Mi"}}}}'
    cluster.kubectl("patch", "pvc", writer.claim.name, "--namespace", namespace, "--patch", request)
    eventually("the claim has grown", lambda: writer.claim.object()["status"]["capacity"]["storage"] == "192Mi", interval=1)
    assert writer.execute(fill) == ""
    primary = writer.claim.primary()
    cut_power(primary)
    writer.await_service()
    assert writer.execute(fill) == "", "the second copy has not grown"
    cluster.boot(primary)
    require_replicated(writer)


@story
def conversion(cluster: Cluster, namespace: str) -> None:
    """One command converts a claim of local-path, and one converts it back."""
    writer = Writer(cluster, namespace)
    writer.claim.create("local-path")
    writer.deploy()
    writer.await_service()
    cluster.coracle(f"volume replicate {writer.claim}")
    require_replicated(writer)
    cluster.coracle(f"volume replicate {writer.claim} --off")
    writer.await_service()
    writer.verify()
    assert not writer.claim.record()
    assert not device_of(writer).startswith("/dev/drbd")
    await_no_devices(cluster)


@story
def undelete(cluster: Cluster, namespace: str) -> None:
    """A deleted claim comes back with its data and two copies."""
    writer = started_writer(cluster, namespace)
    writer.remove()
    cluster.kubectl("delete", "pvc", writer.claim.name, "--namespace", namespace, "--timeout=120s")
    eventually("the volume is listed as deleted", lambda: namespace in cluster.coracle("volume deleted"), interval=2)
    cluster.coracle(f"volume undelete {writer.claim}")
    writer.deploy()
    require_replicated(writer)


@story
def clone(cluster: Cluster, namespace: str) -> None:
    """A clone has all that was written before it, and is independent afterwards."""
    writer = started_writer(cluster, namespace)
    before = writer.acks()
    copy = Writer(cluster, namespace, "clone")
    copy.claim.create(dataSource={"kind": "PersistentVolumeClaim", "name": writer.claim.name})
    copy.deploy()
    require_replicated(copy)
    require_all(before, copy.read())
    require_replicated(writer)


@story
def backup(cluster: Cluster, namespace: str) -> None:
    """A restore brings the data of the backup back, in two copies."""
    writer = started_writer(cluster, namespace)
    before = writer.acks()
    cluster.coracle(f"volume backup {writer.claim}")
    writer.execute("echo later >/data/later")
    cluster.coracle(f"volume restore {writer.claim} --yes")
    writer.claim.await_health()
    writer.await_service()
    require_all(before, writer.read())
    assert "later" not in writer.execute("busybox ls /data")
    assert device_of(writer).startswith("/dev/drbd"), "the pod writes past DRBD"


@story
def lost(cluster: Cluster, namespace: str) -> None:
    """Without both copies, the volume does not start empty, and a restore brings its backup back."""
    writer = started_writer(cluster, namespace)
    before = writer.acks()
    cluster.coracle(f"volume backup {writer.claim}")
    guests, volume = (writer.claim.primary(), writer.claim.secondary()), writer.claim.volume()
    cut_power(*guests)
    for guest in guests:
        guest.boot()
        guest.run(f"rm -r /var/lib/coracle/storage/replica_{volume}_*")
    since = time.time()
    cluster.boot(*guests)
    await_finding(cluster, "volume-undecided")
    assert not writer.serves(since), "the pod has started without its data"
    cluster.coracle(f"volume restore {writer.claim} --node {guests[1].name} --yes")
    writer.claim.await_health()
    writer.await_service()
    require_all(before, writer.read())


@story
def replacement(cluster: Cluster, namespace: str) -> None:
    """The primary's machine is gone for good, and the copy is rebuilt on a new one."""
    writer = started_writer(cluster, namespace)
    primary, secondary = writer.claim.primary(), writer.claim.secondary()
    cut_power(primary)
    writer.await_service()
    await_finding(cluster, "volume-one-copy")
    cluster.coracle(f"member remove {primary.name}")
    cluster.kubectl("delete", "node", primary.name, "--ignore-not-found")
    primary.erase()
    cluster.join(primary, secondary)
    require_replicated(writer)
    cut_power(secondary)
    writer.await_service()
    writer.verify()
    cluster.boot(secondary)
    require_replicated(writer)


@story
def freeze(cluster: Cluster, namespace: str) -> None:
    """A primary without its agent and its peer gives up, and holds up no other writer meanwhile."""
    writer = started_writer(cluster, namespace)
    primary, start = writer.claim.primary(), time.time()
    cluster.stop(primary)
    cluster.network.drop(direction for other in cluster.others(primary) for direction in ((primary, other), (other, primary)))
    eventually("the volume is frozen", lambda: primary.run("drbdsetup events2 --now all | grep suspended:fencing"), 30, interval=1)
    primary.run("dd if=/dev/zero of=/var/tmp/other bs=1M count=20 conv=fsync; rm /var/tmp/other", seconds=20)
    # `sync` waits for the frozen file system.
    primary.run("sync || true; while busybox pidof writer >/dev/null; do sleep 1; done", seconds=start + FREEZE_BOUND_SECONDS - time.time())
    print(f"  the freeze ended after {time.time() - start:.1f} s")
    writer.await_service()
    cluster.network.mend()
    cluster.start(primary)
    require_replicated(writer)


@story
def foreign(cluster: Cluster, namespace: str) -> None:
    """A node with a user's own DRBD resource is left alone, and holds no copy."""
    first, second = cluster.nodes[:2]
    cut_power(second)
    second.boot()
    second.run("modprobe drbd; drbdsetup new-resource own; drbdsetup new-minor own 0 0")
    state = f"cat {HELPER}; drbdsetup show all; losetup --list"
    before = second.run(state)
    cluster.start(second)
    cluster.await_ready(second)
    claim = Claim(cluster, namespace, "data")
    claim.create(node=first)
    if cluster.layout == "three":
        claim.await_health()
    else:
        await_finding(cluster, "volume-not-replicated", "volume-one-copy")
    assert second.run(state) == before
    second.run("drbdsetup down own")
    claim.await_health()


@story
def ports(cluster: Cluster, namespace: str) -> None:
    """Only the peer reaches the port of a copy. DRBD does not listen while it is connected, so a stand-in does."""
    writer = started_writer(cluster, namespace)
    primary, secondary = writer.claim.primary(), writer.claim.secondary()
    (address, port), (peer_address, _) = own_endpoint(secondary), own_endpoint(primary)
    listen = f"import socket, time; listener = socket.create_server(('{address}', {port})); print(flush=True); time.sleep(300)"
    listener = secondary.run(f"read -r < <(exec python3 -c {shlex.quote(listen)} 2>&1); test -z \"$REPLY\"; echo $!")

    def connect(source: str = "") -> list[str]:
        return ["python3", "-c", f"import socket; socket.create_connection(('{address}', {port}), 3, ('{source}', 0))"]

    primary.run(shlex.join(connect(peer_address)))
    third = cluster.others(primary, secondary)[0]
    route = ["ip", "route", "add", address, "via", secondary.address]
    if third not in cluster.nodes:
        third.run(shlex.join(route))
    assert "TimeoutError" in third.attempt(shlex.join(connect())).stderr, "the third machine has connected"
    run(*route)
    assert "TimeoutError" in attempt(*connect()).stderr, "a machine outside the cluster has connected"
    run("ip", "route", "delete", address)
    if third not in cluster.nodes:
        third.run(f"ip route delete {address}")
    assert "timed out" in writer.execute(f"busybox nc -w 3 {address} {port} -e /bin/sleep 0 2>&1 || true"), "a pod has connected"
    secondary.run(f"kill {listener}")
    require_replicated(writer)


def own_endpoint(guest: Guest) -> tuple[str, str]:
    if found := re.search(r"_this_host.*?address\s+ipv4 ([\d.]+):(\d+)", guest.run("drbdsetup show all"), re.DOTALL):
        return found[1], found[2]
    raise Unavailable(f"{guest.name} has no connected copy")


@story
def rescue(cluster: Cluster, namespace: str) -> None:
    """After a power cut, either copy can be mounted without Coracle and DRBD, and has every write."""
    writer = started_writer(cluster, namespace)
    guests = writer.claim.primary(), writer.claim.secondary()
    files = [guest.run("losetup --list --noheadings --output BACK-FILE | grep /ext4.img") for guest in guests]
    cut_power(*guests)
    for guest, file in zip(guests, files, strict=True):
        guest.boot()
        # A mount replays the journal, which DRBD would not know of, so it gets a copy of the file.
        log = guest.run(f"""cp {shlex.quote(file)} /var/tmp/copy; mkdir -p /mnt; mount -t ext4 -o loop /var/tmp/copy /mnt
            cat /mnt/data/log; umount /mnt; rm /var/tmp/copy; test ! -e /proc/drbd""")
        require_all(writer.acks(), set(log.splitlines()))
    cluster.boot(*guests)
    require_replicated(writer)


@story
def recovery(cluster: Cluster, namespace: str) -> None:
    """After the loss of all machines, one command restores the backup, and new machines replicate it again."""
    writer = started_writer(cluster, namespace)
    before = writer.acks()
    cluster.coracle("backup")
    first, *others = cluster.guests.values()
    cut_power(first, *others)
    for guest in (first, *others):
        guest.erase()
    first.boot()
    cluster.install(first)
    recover = f"coracle recover {cluster.shared}/backups --passphrase-file {cluster.shared}/passphrase --all-lost --timeout 3m"
    first.run(f"INSTALL_CORACLE_SKIP_SYSTEMD=true INSTALL_CORACLE_SKIP_DOWNLOAD=true {recover}", seconds=600)
    first.run(f"cp /var/lib/coracle/server/coracle.pid {PID_FILE}")
    writer.await_service()
    require_all(before, writer.read())
    for guest in others:
        cluster.join(guest)
    writer.claim.await_health()

"""Seeded faults under two applications. Each fault is a context manager that heals it at its end."""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import permutations

from cluster import Cluster
from guests import Guest, cut_power
from hosts import eventually
from workloads import RECOVERY_SECONDS, Database, Workload, Writer, namespace

# The bits of the module's `enable_faults` for reads and writes of metadata, resyncs and data.
DISK_FAULTS = 0b111111
FILLER = "/var/lib/filler"
# A write that begins so soon after a fault may not have met it.
GRACE_SECONDS = 1


@dataclass
class Round:
    """`primary` and `secondary` have the copies of one of the volumes."""

    cluster: Cluster
    random: random.Random
    workloads: Sequence[Workload]
    primary: Guest
    secondary: Guest
    # Where each application was last seen to serve, which an administrator would choose.
    current: dict[Workload, Guest] = field(default_factory=dict)

    @property
    def third(self) -> Guest:
        return self.cluster.others(self.primary, self.secondary)[0]

    def either(self) -> Guest:
        guest = self.random.choice([self.primary, self.secondary])
        print(f"  chose {guest.name}")
        return guest

    def note_primaries(self, workloads: Sequence[Workload]) -> None:
        for workload in workloads:
            self.current[workload] = eventually("the API serves", workload.claim.primary, RECOVERY_SECONDS, interval=1)

    def await_service(self, accepts_decision: bool) -> list[Workload]:
        """Returns the workloads that wait for a decision instead."""
        since = time.time() + GRACE_SECONDS
        undecided: list[Workload] = []

        def is_settled() -> bool:
            undecided[:] = [workload for workload in self.workloads if not workload.serves(since)]
            return all(accepts_decision and awaits_decision(workload) for workload in undecided)

        what = "every application serves" + (", or `coracle status` names a decision" if accepts_decision else "")
        eventually(what, is_settled, RECOVERY_SECONDS, interval=1)
        return undecided


def awaits_decision(workload: Workload) -> bool:
    claim = workload.claim
    return claim.health() == "undecided" and claim.cluster.reports("volume-undecided", claim.name)


@contextmanager
def power_cut(round: Round, *guests: Guest) -> Iterator[None]:
    cut_power(*guests)
    yield
    round.cluster.boot(*guests)


@contextmanager
def one_returns(round: Round) -> Iterator[None]:
    with power_cut(round, round.primary, round.secondary):
        round.cluster.boot(round.either())
        yield


@contextmanager
def dropped(round: Round, *directions: tuple[Guest, Guest]) -> Iterator[None]:
    round.cluster.network.drop(directions)
    yield
    round.cluster.network.mend()


def isolated(round: Round, guest: Guest, *, sends: bool = False, receives: bool = False) -> AbstractContextManager[None]:
    others = round.cluster.others(guest)
    return dropped(round, *((guest, other) for other in others if not sends), *((other, guest) for other in others if not receives))


@contextmanager
def failing_disk(guest: Guest) -> Iterator[None]:
    parameters = "/sys/module/drbd/parameters"
    guest.run(f"echo 0 >{parameters}/fault_count; echo {DISK_FAULTS} >{parameters}/enable_faults; echo 100 >{parameters}/fault_rate")
    eventually("the disk has failed", lambda: guest.run(f"cat {parameters}/fault_count") != "0", interval=0.5)
    yield
    guest.run(f"echo 0 >{parameters}/fault_rate")


@contextmanager
def full_disk(guest: Guest) -> Iterator[None]:
    # ext4 keeps what a failed fallocate has taken.
    guest.run(f"! fallocate -l 1T {FILLER}; ! cat /dev/zero >{FILLER}.rest")
    yield
    guest.run(f"rm {FILLER}*")


@contextmanager
def frozen(guest: Guest) -> Iterator[None]:
    guest.freeze()
    yield
    guest.thaw()


@contextmanager
def killed(round: Round, *guests: Guest) -> Iterator[None]:
    for guest in guests:
        round.cluster.stop(guest)
    yield
    round.cluster.boot(*guests)


@contextmanager
def restored_store(round: Round) -> Iterator[None]:
    """The snapshot names a primary that has since missed writes. That machine returns before or after the restore."""
    cluster, name = round.cluster, f"fault-{time.time_ns()}"
    server = round.secondary
    server.run(f"coracle snapshot save --name {name}")
    cut_power(round.primary)
    undecided = round.await_service(accepts_decision=True)
    round.note_primaries([workload for workload in round.workloads if workload not in undecided])
    if round.random.random() < 0.5:
        cluster.boot(round.primary)
    server.run(f"coracle snapshot restore $(coracle snapshot ls | grep -o '{name}[^ ]*' | head -n 1)", seconds=300)
    yield
    cluster.boot(round.primary)


type Fault = Callable[[Round], AbstractContextManager[None]]

# While one of these lasts, an application with two current copies must serve.
SURVIVABLE: dict[str, Fault] = {
    "power-primary": lambda round: power_cut(round, round.primary),
    "power-secondary": lambda round: power_cut(round, round.secondary),
    "isolate-primary": lambda round: isolated(round, round.primary),
    "isolate-secondary": lambda round: isolated(round, round.secondary),
    "link": lambda round: dropped(round, *permutations([round.primary, round.secondary])),
    "one-way-link": lambda round: dropped(round, round.random.choice(list(permutations([round.primary, round.secondary])))),
    "only-sends": lambda round: isolated(round, round.either(), sends=True),
    "only-receives": lambda round: isolated(round, round.either(), receives=True),
    "disk-primary": lambda round: failing_disk(round.primary),
    "disk-secondary": lambda round: failing_disk(round.secondary),
    "full-disk": lambda round: full_disk(round.either()),
    "freeze-primary": lambda round: frozen(round.primary),
    "freeze-secondary": lambda round: frozen(round.secondary),
    "kill-primary": lambda round: killed(round, round.primary),
    "kill-secondary": lambda round: killed(round, round.secondary),
}
# While one of these lasts, it may wait for a decision instead.
DOUBTFUL: dict[str, Fault] = {"one-returns": one_returns}
# These leave no quorum, so only the time after them counts.
PARALYSING: dict[str, Fault] = {
    "power-both": lambda round: power_cut(round, round.primary, round.secondary),
    "power-all": lambda round: power_cut(round, *round.cluster.guests.values()),
    "kill-both": lambda round: killed(round, round.primary, round.secondary),
    "lost-quorum": lambda round: power_cut(round, round.third, round.either()),
    "no-links": lambda round: dropped(round, *permutations(round.cluster.guests.values(), 2)),
    "restored-store": restored_store,
}
FAULTS = SURVIVABLE | DOUBTFUL | PARALYSING


def play(round: Round, name: str, is_healthy: bool, must_last: bool) -> None:
    """A fault lasts either until the applications have dealt with it, or for a random time, so that it ends amid a failover."""
    lasts = name not in PARALYSING and (round.random.random() < 0.7 or must_last)
    seconds = round.random.choices([round.random.uniform(0, 5), round.random.uniform(5, 25), 60], weights=[6, 3, 1])[0]
    print(f"  it ends {seconds:.1f} s after {'the applications have dealt with it' if lasts else 'its start'}")
    round.note_primaries(round.workloads)
    before = dict(round.current)
    start = time.time()
    with FAULTS[name](round):
        if lasts:
            undecided = round.await_service(accepts_decision=name in DOUBTFUL or not is_healthy)
            round.note_primaries([workload for workload in round.workloads if workload not in undecided])
            for workload in undecided:
                print(f"  {workload.claim} is undecided")
        time.sleep(seconds)
    for workload in round.await_service(accepts_decision=name not in SURVIVABLE or not is_healthy):
        # Once all machines are back, the leader gets the time to decide by itself.
        for guest in round.cluster.nodes:
            round.cluster.await_ready(guest)
        with suppress(TimeoutError):
            workload.await_service(30)
        if eventually("the API serves", workload.claim.health, interval=1) == "undecided":
            node = round.current[workload]
            print(f"  {workload.claim} is still undecided; promoting {node.name}")
            round.cluster.coracle(f"volume promote {workload.claim} --node {node.name} --yes")
        workload.await_service()
    round.note_primaries(round.workloads)
    for workload in round.workloads:
        workload.verify()
        primaries = f"{before[workload].name} -> {round.current[workload].name}"
        print(f"  {workload.name}: paused {workload.longest_pause(start):.1f} s, {primaries}, has all {len(workload.acks())} writes")


def run_faults(cluster: Cluster, count: int, seed: int, names: Sequence[str]) -> None:
    with namespace(cluster, "faults") as name:
        writer, database = Writer(cluster, name), Database(cluster, name)
        workloads = [writer, database]
        writer.claim.create()
        database.claim.create(size="192Mi")
        writer.deploy()
        database.deploy()
        with database.client():
            for workload in workloads:
                workload.await_service(180)
            # Every kind comes once before any comes again.
            order = random.Random(seed)
            deck: list[str] = []
            for number in range(1, count + 1):
                deck = deck or order.sample(names, len(names))
                fault, chance = deck.pop(), random.Random(order.random())
                # Some faults meet the resync after the previous one.
                is_healthy = chance.random() < 0.8 or number == 1
                if is_healthy:
                    for workload in workloads:
                        workload.claim.await_health()
                claim = chance.choice(workloads).claim
                primary, secondary = (eventually("the API serves", role, interval=1) for role in (claim.primary, claim.secondary))
                copies = f"{claim.name} on {primary.name} and {secondary.name}{'' if is_healthy else ', perhaps unequal'}"
                print(f"{time.strftime('%T')} fault {number} of {count}, seed {seed}: {fault}; {copies}")
                play(Round(cluster, chance, workloads, primary, secondary), fault, is_healthy, must_last=number == 1)
            for workload in workloads:
                workload.claim.await_health()
            # Only a failover shows what the second copies hold.
            for guest in {workload.claim.primary() for workload in workloads}:
                cut_power(guest)
                for workload in workloads:
                    workload.await_service()
                    workload.verify()
                cluster.boot(guest)
                for workload in workloads:
                    workload.claim.await_health()

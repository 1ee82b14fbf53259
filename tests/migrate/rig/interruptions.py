"""Migrations and reverts of one machine, each interrupted at a random step."""

import contextlib
import os
import random
import signal
import time

from .commands import eventually, expect
from .migration import WORKER, Command, current_step
from .witnesses import SCRATCH

# The steps that lead away from each system.
STEPS = {
    "k3s": "prepare import-images gather freeze seed stop-k3s await-servers stop-containers clean-network start-coracle await-applications",
    "coracle": "gather-revert stop-coracle snapshot await-machines clean-up start-k3s await-k3s",
}
OUTCOMES = {"migrated": "coracle", "rolled-back": "k3s", "reverted": "k3s"}
POLL_INTERVAL = 0.003


def cut_power(host, _):
    host.power_cut()
    host.boot()


def kill(host, _):
    # Starting systemctl would take longer than the short steps.
    for pid in host.service_processes(WORKER):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def hang_up(_, command):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(command.process.pid, signal.SIGHUP)


def wait_for_step(host, command, steps, delay):
    """Returns the step in which the migration is, `delay` seconds after it has reached one of `steps` or when that one ends."""
    while (step := current_step(host)) not in steps:
        expect(command.is_running(), f"{command.name} ended before {steps[0]}:\n{command.file.read_text()}")
        time.sleep(POLL_INTERVAL)
    end = time.monotonic() + delay
    while time.monotonic() < end and current_step(host) == step:
        time.sleep(POLL_INTERVAL)
    return current_step(host)


def interruptions(trial):
    seed = int(os.environ.get("SEED") or random.randrange(1 << 16))
    print(f"SEED={seed}")
    choices, system, decks = random.Random(seed), "k3s", {"k3s": [], "coracle": []}
    trial.start(has_route=False)
    host = trial.hosts[0]
    for number in range(1, int(os.environ.get("INTERRUPTIONS", 30)) + 1):
        steps = STEPS[system].split()
        # Without replacement, so that every step has its turn.
        decks[system] = decks[system] or choices.sample(range(len(steps)), len(steps))
        steps, fault = steps[decks[system].pop():], choices.choices([cut_power, kill, hang_up], [4, 5, 1])[0]
        with trial.check(f"{number}: {fault.__name__} at {steps[0]}"), trial.witnessed(keeps_api_writes=system == "k3s"):
            command = Command(host, "--yes", *(["--revert"] if system == "coracle" else []))
            step = wait_for_step(host, command, steps, choices.choice([0, 0, 0.02, 0.3, 2]))
            fault(host, command)
            eventually("the migration comes to rest", lambda: current_step(host) in OUTCOMES and not host.is_active(WORKER), 900)
            eventually("the command ends", lambda command=command: not command.is_running(), 60)
            before, system = system, OUTCOMES[current_step(host)]
            print(f"   interrupted in {step}: {current_step(host)}")
            expect(fault is not hang_up or system != before, "the loss of the terminal stopped the work")
            trial.verify(system)
        trial.api.request("DELETE", f"{SCRATCH}?labelSelector=by=writer")

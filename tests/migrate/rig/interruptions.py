"""Migrations, reverts and the --finish of one machine, interrupted in every step."""

import contextlib
import os
import random
import signal

from .applications import expect_text, fetch
from .commands import eventually, expect
from .migration import WORKER, Command, current_step
from .scenarios import expect_finished
from .stepper import TIMEOUT, Stepper
from .witnesses import SCRATCH

PREPARATION = "prepare import-images gather freeze seed".split()
# For each outcome: the flags of the command, the system that then runs, and the steps that continue after an interruption.
MOVES = {
    "rolled-back": ([], "k3s", ["roll-back"]),
    "migrated": ([], "coracle", "stop-k3s await-servers stop-containers clean-network start-coracle await-applications".split()),
    "reverted": (["--revert"], "k3s", "gather-revert stop-coracle snapshot await-machines clean-up start-k3s await-k3s".split()),
    "finished": (["--finish"], "coracle", ["release", "remove-k3s"]),
}
STEPS = PREPARATION + [step for *_, steps in MOVES.values() for step in steps]
# Seconds into a step. Where the step is shorter, the interruption comes just before its completion is recorded.
DELAYS = [0, 0.01, 0.03, 0.1, 0.3, 1, 3, TIMEOUT]
KILL, POWER_CUT, LOST_TERMINAL = "kill", "power cut", "lost terminal"


def plan(choices, total):
    """Returns moves as their outcome and their (step, fault). Every step gets a kill or a power cut before any gets the other."""
    faults = {step: choices.sample([KILL, POWER_CUT], 2) for step in STEPS}
    deck = [(step, faults[step][turn % 2]) for turn in range(total) for step in choices.sample(STEPS, len(STEPS))]
    terminals = total // 10
    drawn = sorted(deck[: total - terminals], key=lambda card: STEPS.index(card[0]))
    # Restarting the applications takes most of the time, so a move has several interruptions.
    moves = [(outcome, []) for outcome in [*["migrated", "reverted"] * max(1, total // 10), "migrated", "finished"]]
    for step, fault in drawn:
        fitting = [cards for outcome, cards in moves if step in MOVES[outcome][2]]
        if fitting:
            choices.choice(fitting).append((step, fault))
        else:
            place = choices.choice([index for index, (outcome, _) in enumerate(moves) if outcome == "migrated"])
            moves.insert(place, ("rolled-back", [(step if step in PREPARATION else "seed", fault)]))
    for outcome, cards in choices.sample([move for move in moves if move[0] != "rolled-back"], terminals):
        steps = PREPARATION * (outcome == "migrated") + MOVES[outcome][2]
        # It comes first, since a power cut leaves no terminal.
        cards.insert(0, (choices.choice(steps[: steps.index(cards[0][0]) + 1] if cards else steps), LOST_TERMINAL))
    return moves


def interrupt(stepper, command, step, fault, delay):
    stepper.run_to(command, step)
    if fault == LOST_TERMINAL:
        os.killpg(command.process.pid, signal.SIGHUP)
        command.wait(succeeds=False)
        print(f"   {fault} in {step}")
        return
    print(f"   {fault} in {step}, {'at its end' if stepper.run_for(delay) else f'after {delay} s'}")
    (stepper.kill if fault == KILL else stepper.cut_power)()


def move(trial, choices, outcome, cards):
    host, (flags, system, _), faults = trial.hosts[0], MOVES[outcome], {fault for _, fault in cards}
    restarts = contextlib.nullcontext() if POWER_CUT in faults else trial.one_clean_restart(outcome in ("migrated", "reverted"))
    with trial.witnessed(keeps_api_writes=outcome != "reverted"), restarts:
        with Stepper(host) as stepper:
            command = Command(host, "--yes", *flags)
            for step, fault in cards:
                interrupt(stepper, command, step, fault, choices.choice(DELAYS))
        command.wait(succeeds=faults <= {KILL} and outcome != "rolled-back")
        eventually("the worker ends", lambda: current_step(host) in MOVES and not host.service_processes(WORKER), TIMEOUT)
        status = trial.status()
        expect(status["step"] == outcome and bool(status["error"]) == (outcome == "rolled-back"), status)
        trial.verify(system)
    trial.api.request("DELETE", f"{SCRATCH}?labelSelector=by=writer")


def interruptions(trial):
    seed = int(os.environ.get("SEED") or random.randrange(1 << 16))
    print(f"SEED={seed}")
    choices = random.Random(seed)
    trial.start(has_route=False)
    host = trial.hosts[0]
    files, scratch = trial.installed_files(), fetch(host, 8081, "/scratch")
    for outcome, cards in plan(choices, int(os.environ.get("INTERRUPTIONS", 30))):
        with trial.check(outcome):
            move(trial, choices, outcome, cards)
            expect_text(fetch(host, 8081, "/scratch"), scratch)
            if outcome == "finished":
                expect_finished(host)
            elif outcome != "migrated":
                trial.expect_files(files)
            if outcome == "reverted":
                trial.expect_snapshot()

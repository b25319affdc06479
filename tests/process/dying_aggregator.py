"""The agent, which kills itself as aggregator at planned steps of secure sums, and notes each training.

Its first argument is a folder that all sites share. A file ``ROUND STEP`` there makes the first site at that step die.
"""

import os
import signal
import sys
from pathlib import Path

from agent.cli.main import main
from agent.daemon.core.effect_runner import EffectRunner
from agent.logic.federation.state import events
from agent.logic.site.site_events_and_effects import Ask
from agent.wire.mesh_calls import Keep
from agent.wire.secure_sum_messages import SumCall

PLAN = Path(sys.argv[1])
perform, ask = EffectRunner.perform, EffectRunner._ask
last = ""
"""The step at which this site was before."""


def reach(step: str) -> None:
    try:
        (PLAN / step).unlink()
    except FileNotFoundError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


def performing(runner: EffectRunner, effect: object) -> None:
    global last  # noqa: PLW0603
    if isinstance(effect, events.Train):
        last = f"{effect.round} Train"
        with (PLAN / "trained").open("a") as file:
            file.write(f"{effect.job.id} {effect.round} {runner._me.hex()}\n")
    elif isinstance(effect, events.AddEnvelopes | events.Unmask):
        last = f"{effect.cohort.round} {type(effect).__name__}"
        reach(last)
    perform(runner, effect)


async def asking(runner: EffectRunner, effect: Ask, *more: object) -> None:
    """Die when the first answer is there, so that some sites have done the step and others may not."""
    call, before = effect.message, last
    await ask(runner, effect, *more)
    if isinstance(call, SumCall):
        reach(f"{call.cohort.round} {type(call).__name__}")
    elif isinstance(call, Keep) and before:
        reach(f"{before}+Keep")


EffectRunner.perform, EffectRunner._ask = performing, asking
sys.exit(main(sys.argv[2:]))

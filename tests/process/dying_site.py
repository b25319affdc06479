"""The agent, which kills itself at planned steps of a round with small results, and notes what it computes and fetches.

Its first argument is a folder that all sites share:

- A file ``ROUND ROLE STEP`` makes the first site that gets there die. The role is ``aggregator``, ``owner`` (of a range
  in this round) or ``trainer`` (neither).
- While there is a file ``ROUND held``, no site begins to train that round, except early with ``overlap``.
- Each site adds lines of JSON to ``notes``, and copies the parameters that it computes to a file named by their digest.
"""

import asyncio
import json
import os
import shutil
import signal
import sys
from pathlib import Path

from agent.cli.main import main
from agent.daemon.core.effect_runner import EffectRunner
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state import events
from agent.logic.site.site_events_and_effects import FetchBlob
from agent.wire.mesh_calls import Notice, SumRange

PLAN = Path(sys.argv[1])
step, train, fetch, connect = JobMachine.step, EffectRunner._train, EffectRunner._fetch, EffectRunner.connect
runners: list[EffectRunner] = []
asked: dict[int, str] = {}
"""What this site's calls are, by their numbers."""
works: dict[int, events.Work] = {}
owned_rounds: set[int] = set()
kept_rounds: set[int] = set()


def note(kind: str, **more: object) -> None:
    with (PLAN / "notes").open("a") as file:
        file.write(json.dumps({"kind": kind, "site": runners[0]._me.hex(), **more}) + "\n")


def reach(round_: int, role: str, name: str) -> None:
    try:
        (PLAN / f"{round_} {role} {name}").unlink()
    except FileNotFoundError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


def name_of_call(call: object) -> str:
    return "Result" if isinstance(call, Notice) and call.result else type(call).__name__


def name_of_event(event: events.JobEvent) -> str:
    match event:
        case events.Called():
            return f"gets {name_of_call(event.message)}"
        case events.Replied() if event.call in asked:
            return f"has sent {asked.pop(event.call)}"
        case events.WorkDone() if event.token in works:
            return f"has done {type(works[event.token]).__name__}"
        case _:
            return type(event).__name__


def note_what_is_made(event: events.JobEvent, name: str) -> None:
    if isinstance(event, events.Trained):
        note("trained", round=event.round, blobs=[blob.hex() for blob in (event.update, *event.parts)])
    if name == "has done AggregateRange":
        note("averaged", blob=event.digest.hex())
    if name == "has done ApplyResult":
        shutil.copyfile(runners[0]._blobs.path(event.digest), PLAN / f"{os.getpid()}.part")
        (PLAN / f"{os.getpid()}.part").replace(PLAN / event.digest.hex())
        note("computed", round=works[event.token].round, parameters=event.digest.hex(), state=event.carried.hex())


def stepping(machine: JobMachine, event: events.JobEvent, now: float) -> list[events.JobEffect]:
    """Die before an event has any effect, or before any effect of it is carried out."""
    round_ = machine.value.round + 1 if machine.value else 0
    if isinstance(event, events.Called) and isinstance(event.message, SumRange):
        owned_rounds.add(event.message.round)
    role = "aggregator" if machine.aggregation else "owner" if round_ in owned_rounds else "trainer"
    name = name_of_event(event)
    reach(round_, role, name)
    if name == "has sent Keep":
        kept_rounds.add(round_)
    note_what_is_made(event, name)

    effects = step(machine, event, now)
    if machine.value and machine.value.round == round_:
        reach(round_, role, "learns of the commit")
    for effect in effects:
        if isinstance(effect, events.Ask):
            asked[effect.call] = name_of_call(effect.message)
            if asked[effect.call] == "Accept" and round_ not in kept_rounds:
                del asked[effect.call]  # it is not the commit
        elif isinstance(effect, events.Work):
            works[effect.token] = effect
            reach(round_, role, f"begins {type(effect).__name__}")
    return effects


async def training(runner: EffectRunner, effect: events.Train) -> None:
    while (PLAN / f"{effect.round} held").exists():  # noqa: ASYNC110 - another process removes it
        await asyncio.sleep(0.05)
    await train(runner, effect)


async def fetching(runner: EffectRunner, effect: FetchBlob) -> None:
    await fetch(runner, effect)
    if (progress := runner._blobs.last_progress(effect.digest)) and progress.wire_bytes:
        note("fetched", blob=effect.digest.hex(), bytes=progress.wire_bytes)


def connecting(runner: EffectRunner, *arguments: object) -> None:
    runners.append(runner)
    connect(runner, *arguments)


JobMachine.step = stepping
EffectRunner._train, EffectRunner._fetch, EffectRunner.connect = training, fetching, connecting
sys.exit(main(sys.argv[2:]))

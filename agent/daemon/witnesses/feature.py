"""Wires the sealed notes: this site's own, and those that it keeps for others."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress

from aiohttp import web

from agent.daemon.api.data_provenance import no_data, open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import name_of
from agent.daemon.core.witness_records import PATIENCE_S, WitnessRecords
from agent.daemon.witnesses.record_storage import WitnessRecordStorage
from agent.logic.serving.error_responses import END_THE_WAIT
from agent.wire.answers.status import WitnessesStatus, WitnessWait
from agent.wire.answers.witnesses import SkippedWait, Witnesses, WitnessRow

_log = logging.getLogger("atoll.witnesses")


def wire_witnesses(core: Core) -> Feature:
    """Other features add their parts to ``core.notes``."""
    notes = core.notes

    def describe() -> Witnesses:
        sites = {name_of(core.site, site): is_current for site, is_current in notes.witnesses().items()}
        rows = [WitnessRow(name=name, is_current=sites[name]) for name in sorted(sites)]
        return Witnesses(is_waiting=notes.is_waiting, sites=rows)

    async def status() -> WitnessesStatus:
        return WitnessesStatus(witnesses=WitnessWait(is_waiting=notes.is_waiting))

    async def show(_: web.Request) -> web.Response:
        return answer(describe())

    async def skip(_: web.Request) -> web.Response:
        if was_waiting := notes.is_waiting:
            _log.warning("the operator ends the wait: %s", notes.trouble())
            await notes.skip()
        return answer(SkippedWait(was_waiting=was_waiting))

    return Feature(
        routes=[web.get("/1/witnesses", show), web.post("/1/witnesses/skip", skip)],
        calls=[WitnessRecordStorage(core.site, core.store, notes.lost_s).wrap],
        checks=[open_to_members(lambda: _check(notes))],
        status=no_data(status),
        tasks=[notes.run],
    )


async def wait_for_witnesses(notes: WitnessRecords) -> None:
    """Delay a restored site's readiness for as long as its wait usually takes, so that scripts see no refusal."""
    with suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE_S + 1):
            await notes.wait_until_merged()


def _check(notes: WitnessRecords) -> Iterator[Finding]:
    trouble = notes.trouble()
    if notes.is_waiting:
        evidence = f"{trouble}; its tokens, code, samples and budgets are held back"
        yield Finding("witnesses", "problem", evidence, END_THE_WAIT)
    elif trouble:
        remedy = "start those sites, or retire them if they are gone permanently; this site keeps trying"
        yield Finding("witnesses", "advice", trouble, remedy, readers=~Audience.STATUS)
    elif witnesses := notes.witnesses():
        yield Finding("witnesses", "ok", f"{sum(witnesses.values())} of {len(witnesses)} have this site's latest note")

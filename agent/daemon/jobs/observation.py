"""Brings a job up to date for an operator at a site that does not follow it."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from agent.daemon.core.state_machine_driver import Driver
from agent.drivers.system.clock import monotonic_s
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.events import Observed
from agent.logic.site.site_events_and_effects import JobEventReceived

POLL_S = 0.01
READ_WAIT_S = 3.0
"""A person is waiting; after this long the site shows what it knows."""
ROUNDS_WAIT_S = 10.0
LAST_ROUND_WAIT_S = 1.0


async def observe(driver: Driver, machines: Iterable[JobMachine], how: Observed, *, needs_last: bool = False) -> None:
    """Have these jobs, and their parts in this site's region, read their registers and rounds; wait for that.

    ``needs_last``: also wait for the last round, which a site that follows the job is about to get.
    """
    site_jobs = driver.site.site_jobs
    parts = [machine for job in machines for machine in (job, site_jobs.region(job.job.id)) if machine]
    since = monotonic_s() - how.age_s
    were_behind = [part for part in parts if _is_behind(part)]
    known = {part.job.id: len(part.history.rounds) for part in parts}
    for part in parts:
        driver.feed(JobEventReceived(part.job.id, how))
    link_s = driver.site.swim.own_link_s or 0.0
    await _until(
        lambda: all(part.is_current(since) for part in parts), link_limit_s(READ_WAIT_S, link_s, DIRECT_ROUND_TRIPS)
    )
    # The read may have found rounds that this site did not know of.
    behind = [part for part in parts if needs_last or part in were_behind or _is_behind(part)]
    wait_s = ROUNDS_WAIT_S if how.wants_rounds else LAST_ROUND_WAIT_S
    await _until(lambda: not any(machine.history.is_catching_up for machine in behind), link_limit_s(wait_s, link_s, 2))
    if how.wants_rounds and any(known[machine.job.id] != len(machine.history.rounds) for machine in behind):
        await _until(lambda: not driver.is_writing, READ_WAIT_S)  # they are shown from the database


def _is_behind(machine: JobMachine) -> bool:
    """Whether to wait for the job's rounds. A site that follows the job lacks at most the last round, and briefly."""
    value = machine.value
    return machine.is_passive or value is None or len(machine.history.rounds) < value.round - 1


async def _until(is_done: Callable[[], bool], timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not is_done():  # noqa: ASYNC110 - no event marks a read that has found no news
                await asyncio.sleep(POLL_S)

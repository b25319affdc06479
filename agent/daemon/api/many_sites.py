"""Asks many sites, a few at a time. Everything that asks all sites goes through here."""

import asyncio
import logging
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from typing import TypeVar

from agent.daemon.api.site_listing import LISTED_MAX
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.fleet_answers import FleetAnswers

T = TypeVar("T")
AT_ONCE = 16
"""200 sites answer within a second, and this one still has time for others."""
GROWN_WAIT_S_MAX = 26.0
"""The command line gives up after 30 s, so one slow and silent site would cost it the answers of all others."""

_log = logging.getLogger("atoll.questions")


async def ask_fleet(
    names: Iterable[str],
    ask: Callable[[str], Awaitable[T]],
    *,
    offline: Iterable[str] = (),
    wait_s: float | None = None,
    sites_max: int | None = LISTED_MAX,
    at_once: int = AT_ONCE,
) -> FleetAnswers[T]:
    """Ask the sites, and account for each of them.

    Args:
        names: all sites that are meant, the most important first. Do not shorten the list: give ``sites_max``.
        ask: returns one site's answer, or raises why there is none.
        offline: further sites that are meant. They count as silent without being called.
        wait_s: limit for all sites together, which grows on slow links (``link_timeout``). Those whose turn has not
            come by then count as not asked.
        sites_max: the others count as not asked.
        at_once: sites that are asked at the same time.
    """
    meant = list(dict.fromkeys(names))
    away = sorted(set(offline).difference(meant))
    found = FleetAnswers[T]()
    under_way: set[str] = set()

    async def begin(name: str) -> T:
        under_way.add(name)
        return await ask(name)

    async def note(name: str, outcome: T | AtollError) -> None:
        under_way.remove(name)
        found.add(name, outcome)

    with suppress(TimeoutError):
        async with link_timeout(wait_s, grown_s_max=GROWN_WAIT_S_MAX):
            await ask_each(meant[:sites_max], begin, note, at_once)
    for name in under_way:
        found.add(name, Unreachable(f"{name} does not respond", why=f"no response within {wait_s:g} s"))
    for name in away:
        found.add(name, Unreachable(f"{name} does not respond", why="it is offline"))
    return found.select(meant + away)


async def answer_within(wait_s: float, asking: Awaitable[T]) -> T:
    """Return one site's answer, or raise ``Unreachable`` if it takes longer."""
    try:
        async with link_timeout(wait_s):
            return await asking
    except TimeoutError:
        raise Unreachable("the site does not respond", why=f"no response within {wait_s:g} s") from None


def sort_for_sample(names: Iterable[str]) -> list[str]:
    """Order sites so that the first ones are a fair sample of a large fleet, and the same each time."""
    return sorted(names, key=lambda name: zlib.crc32(name.encode()))


async def ask_each(
    names: Iterable[str] | AsyncIterable[str],
    ask: Callable[[str], Awaitable[T]],
    heard: Callable[[str, T | AtollError], Awaitable[None]],
    at_once: int,
) -> None:
    """Ask each site, and pass its answer to ``heard`` as it arrives; for a site that gives none, the reason.

    This is the loop of ``ask_fleet``. Call it directly only to pass every outcome on without keeping any.

    A site counts towards ``at_once`` until ``heard`` returns, so a slow reader slows the asking and answers do not pile
    up. Cancelling this cancels the questions under way.
    """
    places = asyncio.Semaphore(at_once)

    async def ask_one(name: str) -> None:
        try:
            await heard(name, await answer_of(name, ask))
        finally:
            places.release()

    async with asyncio.TaskGroup() as group:
        async for name in names if isinstance(names, AsyncIterable) else _each(names):
            await places.acquire()
            group.create_task(ask_one(name))


async def answer_of(name: str, ask: Callable[[str], Awaitable[T]]) -> T | AtollError:
    """The answer of one site, or why there is none."""
    try:
        return await ask(name)
    except AtollError as error:
        return error
    except Exception:  # noqa: BLE001 - a defect must not reach the loop, whose handler would stop the site
        _log.exception("the response of %s", name)
        return AtollError("this site cannot read its response; see the log here")


async def _each(names: Iterable[str]) -> AsyncIterator[str]:
    for name in names:
        yield name

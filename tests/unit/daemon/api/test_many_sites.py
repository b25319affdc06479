"""Asking many sites, a few at a time."""

import asyncio

from agent.daemon.api.many_sites import ask_each, ask_fleet
from agent.foundation.errors import AtollError, Refused, TooOld, Unreachable, Withheld

NAMES = [f"s{number}" for number in range(20)]


async def settled() -> None:
    for _ in range(200):
        await asyncio.sleep(0)


async def test_a_silent_site_takes_one_place_and_cancelling_ends_its_question() -> None:
    under_way, most, answers = set(), [], {}

    async def ask(name: str) -> str:
        under_way.add(name)
        most.append(len(under_way))
        try:
            await (asyncio.Event().wait() if name == "s0" else asyncio.sleep(0))
        finally:
            under_way.remove(name)
        return name.upper()

    async def heard(name: str, found: str | AtollError) -> None:
        answers[name] = found

    asking = asyncio.create_task(ask_each(NAMES, ask, heard, 3))
    await settled()
    assert answers == {name: name.upper() for name in NAMES[1:]}
    assert (max(most), under_way) == (3, {"s0"})
    asking.cancel()
    await asyncio.wait([asking])
    assert under_way == set()


async def test_a_slow_reader_holds_up_the_asking() -> None:
    asked, reads = [], asyncio.Event()

    async def ask(name: str) -> None:
        asked.append(name)

    async def heard(*_: object) -> None:
        await reads.wait()

    asking = asyncio.create_task(ask_each(NAMES, ask, heard, 3))
    await settled()
    assert asked == NAMES[:3]
    reads.set()
    await asking
    assert asked == NAMES


async def test_a_failure_or_a_defect_concerns_only_its_site(caplog) -> None:
    answers, away = {}, Unreachable("s0 does not answer")

    async def ask(name: str) -> int:
        if name == "s0":
            raise away
        return {"s2": 2}[name]

    async def heard(name: str, found: int | AtollError) -> None:
        answers[name] = found

    await ask_each(NAMES[:3], ask, heard, 1)
    assert (answers["s0"], answers["s2"]) == (away, 2)
    assert "see the log" in answers["s1"].what
    assert "KeyError" in caplog.text


def reasons_of(found):
    return {site: group["reason"] for group in found.list_unanswered() for site in group["sites"]}


async def test_every_site_has_an_answer_or_a_reason():
    errors = {"old": TooOld("no"), "bound": Withheld("no"), "busy": Refused("no"), "cut": Unreachable("no")}

    async def ask(name):
        if name in errors:
            raise errors[name]
        return name.upper()

    found = await ask_fleet(["well", "well", *errors, "surplus"], ask, offline=["off", "well"], sites_max=5)
    assert found.answers == {"well": "WELL"}
    assert reasons_of(found) == {
        "old": "too_old",
        "bound": "withheld",
        "busy": "declined",
        "cut": "silent",
        "off": "silent",
        "surplus": "not_asked",
    }


async def test_at_the_time_limit_called_sites_are_silent_and_the_others_not_asked():
    found = await ask_fleet(NAMES[:3], lambda _: asyncio.Event().wait(), wait_s=0.05, at_once=2)
    assert reasons_of(found) == {"s0": "silent", "s1": "silent", "s2": "not_asked"}

"""The web UI asks sites for their histories, and names those that give none."""

import asyncio
import base64

import orjson
import pytest
from aiohttp.test_utils import make_mocked_request

from agent.daemon.api.site_listing import LISTED_MAX
from agent.drivers.system.clock import wall_s
from agent.features.web_ui.daemon.page import history
from agent.features.web_ui.daemon.page.history import KEPT_MAX, OLDER, PageHistory
from agent.foundation.errors import Busy, NotFound, TooOld, Unreachable
from agent.wire.history_points import Curve, Point, Requests
from agent.wire.messagepack_codec import pack


def sound() -> dict[str, object]:
    now = int(wall_s())
    points = ((now // 60 * 60 - 120, Point(Requests(times=(3,)), counted_ms=60_000)),)
    return {"curve": base64.b64encode(pack(Curve(now, points))).decode()}


async def get(page: PageHistory, query: str = "") -> dict:
    response = await page.routes()[0].handler(make_mocked_request("GET", f"/data/history?{query}"))
    return orjson.loads(response.body)


async def test_sites_without_figures_are_named_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "ANSWER_S", 0.01)
    monkeypatch.setattr(history, "WAIT_S", 60)
    replies = {
        "well": sound(),
        "empty": {},
        "number": {"curve": 1},
        "text": {"curve": "AAAA"},
        "silent": None,
        "away": Unreachable("away does not answer", why="it was stopped"),
        "old": TooOld("old cannot answer that"),
    }

    async def ask(name: str, *_: object) -> dict:
        if isinstance(reply := replies[name], Exception):
            raise reply
        return await asyncio.Event().wait() if reply is None else reply

    page = PageHistory(ask, replies.keys, list)
    found = await get(page)
    assert found["total"]["requests"] == 3
    assert {site["name"]: site["why"] for site in found["missing"]} == {
        **dict.fromkeys(("empty", "number", "text"), "its response cannot be read"),
        "away": "it is offline: it was stopped",
        "silent": "it is offline: no response within 0.01 s",
        "old": OLDER,
    }
    with pytest.raises(NotFound):
        await get(page, "site=nowhere")


async def test_a_large_fleet_is_asked_once_for_all_viewers_and_only_a_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "WAIT_S", 0)
    asked, may_answer = [], asyncio.Event()

    async def ask(name: str, *_: object) -> dict:
        asked.append(name)
        await may_answer.wait()
        return sound()

    page = PageHistory(ask, lambda: [f"shop-{n}" for n in range(1000)], list)
    assert await get(page) == await get(page) == {"asked": LISTED_MAX, "answered": 0}
    for number in range(KEPT_MAX - 1):
        await get(page, f"site=shop-{number}")
    with pytest.raises(Busy):
        await get(page, "period=day")
    may_answer.set()
    await asyncio.gather(*(selection.asking for selection in page._kept.values()))
    found = await get(page)
    assert (found["site_count"], found["total"]["requests"]) == (1000, 3 * LISTED_MAX)
    assert len(asked) == LISTED_MAX + KEPT_MAX - 1

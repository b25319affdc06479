"""Which sites the overview's figures cover, and how often they are asked."""

import base64

import orjson

from agent.features.web_ui.daemon.page import traffic
from agent.foundation.errors import TooOld, Unreachable
from agent.wire.history_points import NO_REQUESTS, LiveCurve, Requests
from agent.wire.messagepack_codec import pack

BUSY = LiveCurve(((10_000, Requests(times=(10,))),) * 30, ())


def packed(curve):
    return {"curve": base64.b64encode(pack(curve)).decode()}


class Fleet:
    def __init__(self, replies, *, is_metered=False):
        self.replies, self.asked = {"here": packed(BUSY), **replies}, []
        self.page = traffic.PageTraffic(self.ask, lambda: "here", lambda: self.replies, lambda: is_metered)

    async def ask(self, name):
        self.asked.append(name)
        if isinstance(reply := self.replies[name], Exception):
            raise reply
        return reply

    async def read(self):
        await self.page._show(None)
        if self.page._asking:
            await self.page._asking
        return orjson.loads((await self.page._show(None)).body)


async def test_each_site_that_does_not_count_is_named_with_the_reason():
    replies = {
        "offline": Unreachable("", why="it was stopped"),
        "older": TooOld(""),
        "withheld": {**packed(LiveCurve((), ())), "is_withheld": True},
        "started": packed(LiveCurve(((0, NO_REQUESTS),) * 30, ())),
        "read": packed(LiveCurve(BUSY.steps[:3], ())),
        "cannot": {"curve": "?"},
    }
    found = await Fleet(replies).read()
    assert (found["site_count"], found["counted"], found["per_s"]) == (7, 1, 1)
    assert [row["name"] for row in found["missing"] if row["name"] in row["why"]] == sorted(replies)


async def test_of_thousands_of_sites_a_sample_is_asked_however_often_people_look(monkeypatch):
    monkeypatch.setattr(traffic, "PAUSE", 0)
    fleet = Fleet({f"shop-{number}": packed(BUSY) for number in range(2999)})
    for _ in range(3):
        found = await fleet.read()
    assert (found["site_count"], found["asked"], found["per_s"], found["fresh_s"]) == (3000, 200, 200, 50)
    assert (len(fleet.asked), fleet.asked[0]) == (200, "here")


async def test_metered_links_are_asked_once_a_minute():
    assert (await Fleet({"shop": packed(BUSY)}, is_metered=True).read())["fresh_s"] == 60

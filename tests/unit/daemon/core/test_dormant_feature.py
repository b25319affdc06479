"""Each way of waking a feature, with a toy feature on a core without a site."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from agent.config.holding_kinds import TOTALS
from agent.daemon.api.data_provenance import answer_with, figures_of, no_data
from agent.daemon.api.roles import PageRoute, View
from agent.daemon.core import dormant_feature
from agent.daemon.core.dormant_feature import WAKE, Dormant, DormantFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.holdings import Change
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.core.witness_records import RecordContributor
from agent.foundation.errors import Busy, Withheld
from agent.wire.backup_messages import BackupsRequest
from agent.wire.catalog_documents import Deployment
from agent.wire.documents.stream import Stream
from agent.wire.mesh_calls import Declined, Done, Have
from agent.wire.origin import Origin
from agent.wire.questions import LAST_BACKUP

IDLE = Finding("toy", "ok", "idle")
BUSY = Finding("toy", "ok", "busy")
SECRET = Origin("dataset", "visits", has_floor=True)
DORMANT = Dormant(
    is_used=lambda core: core.toy.is_used,
    used_by_documents=[Deployment],
    stored_keys=["toy"],
    routes=[PageRoute("viewer", web.get("/1/toy", WAKE))],
    questions=[LAST_BACKUP],
    calls=[BackupsRequest],
    documents=[Stream],
    holdings=[TOTALS],
    login_servers=["page"],
    note_parts=["toy"],
    slow_findings=[IDLE],
    metrics="idle\n",
)


class Toy(Feature):
    pass


def wire_toy(core):
    note = core.toy.log.append

    def noting(text, result=None):
        async def call(*_):
            note(text)
            return result

        return call

    note("wired")
    core.lifecycle.close_later(noting("closed"))
    return Toy(
        routes=[PageRoute("viewer", web.get("/1/toy", figures_of(lambda: core.toy.origins, noting("route"))))],
        questions=[answer_with(LAST_BACKUP, noting("question", {}))],
        calls=[lambda _: noting("call", Done())],
        documents={Stream: lambda: note("document")},
        holdings={TOTALS: lambda *_: ["door"]},
        login_servers={"page": noting("login")},
        note_parts=[RecordContributor("toy", noting("read"), noting("merged"))],
        slow_checks=[no_data(lambda: [BUSY])],
        metrics=[no_data(lambda: "busy\n")],
        resume=noting("resumed"),
        prepare=noting("prepared"),
        tasks=[noting("task")],
        reconfigure=[lambda _: note("reconfigured")],
    )


@pytest.fixture
def core(monkeypatch):
    monkeypatch.setattr(dormant_feature, "read_meta", AsyncMock(return_value=None))
    core = Core(**{name: MagicMock() for name in Core.__dataclass_fields__} | {"lifecycle": Lifecycle()})
    core.toy = SimpleNamespace(is_used=False, log=[], origins=[])
    core.site.catalog.of_kind.return_value = []
    core.driver.spawn = asyncio.ensure_future
    return core


async def add_toy(core, dormant=DORMANT):
    return await DormantFeature.add(core, f"{__name__}:wire_toy", dormant)


def get_toy(core):
    return core.routes()[0].handler(make_mocked_request("GET", "/1/toy"))


async def test_looking_at_a_site_wakes_nothing(core):
    toy = await add_toy(core)
    assert await core.status() == {}
    assert (core.findings(Audience.STATUS), core.findings(Audience.DOCTOR), core.metrics()) == ([], [IDLE], "idle\n")
    assert await core.holdings.find(TOTALS, b"", Change("retire")) == []
    assert await toy.note_parts[0].read() == b""
    await toy.note_parts[0].merge(b"")
    await toy.calls[0](AsyncMock())(b"", Have(()))
    toy.documents[Deployment]()
    toy.reconfigure[0](core.settings)
    assert core.toy.log == []


@pytest.mark.parametrize(
    ("arrive", "effect"),
    [
        (lambda core, _: get_toy(core), "route"),
        (lambda _, toy: toy.questions[0]({}, "shop"), "question"),
        (lambda _, toy: toy.calls[0](None)(b"", BackupsRequest()), "call"),
        (lambda _, toy: toy.login_servers["page"](None, None), "login"),
        (lambda _, toy: toy.note_parts[0].merge(b"x"), "merged"),
    ],
)
async def test_concurrent_callers_wake_it_once_and_are_all_served(core, arrive, effect):
    toy = await add_toy(core)
    await asyncio.gather(*(arrive(core, toy) for _ in range(3)))
    assert core.toy.log == ["wired", effect, effect, effect]
    assert (core.findings(Audience.DOCTOR), core.metrics()) == ([BUSY], "busy\n")


async def test_a_document_reaches_it_before_anything_else_happens(core):
    toy = await add_toy(core)
    toy.documents[Stream]()
    assert core.toy.log == ["wired", "document"]


@pytest.mark.parametrize(
    "look",
    [
        lambda core, toy: toy.reconfigure[0](core.settings),
        lambda _, toy: toy.documents[Deployment](),
        lambda core, _: core.findings(Audience.ALERTS),
    ],
)
async def test_it_wakes_when_it_has_come_into_use(core, look):
    toy = await add_toy(core)
    core.toy.is_used = True
    look(core, toy)
    toy.reconfigure[0](core.settings)
    assert core.toy.log == ["wired", "reconfigured"]


async def test_holdings_and_the_regular_look_notice_a_use(core, monkeypatch):
    monkeypatch.setattr(dormant_feature, "LOOK_EVERY_S", 0)
    await add_toy(core)
    core.toy.is_used = True
    assert await core.holdings.find(TOTALS, b"", Change("retire")) == ["door"]
    core.features.clear()  # the next one has the same route
    other = await add_toy(core, replace(DORMANT, is_used=lambda core: not core.toy.is_used))
    core.toy.is_used = False
    looking = asyncio.create_task(dormant_feature.keep_looking(core))
    for _ in range(3):
        await asyncio.sleep(0)
    looking.cancel()
    assert other.wired


async def test_a_feature_that_builds_on_it_wakes_it(core):
    toy = await add_toy(core)
    assert core.get_feature(Toy) is toy.wired


@pytest.mark.parametrize("reason", ["use", "document", "stored key"])
async def test_a_site_that_needs_it_starts_with_it(core, reason):
    core.toy.is_used = reason == "use"
    core.site.catalog.of_kind.return_value = [object()] * (reason == "document")
    dormant_feature.read_meta.return_value = b"" if reason == "stored key" else None
    await add_toy(core)
    assert core.toy.log == ["wired", "resumed"]
    await core.start_tasks()
    for _ in range(3):
        await asyncio.sleep(0)
    assert core.toy.log == ["wired", "resumed", "prepared", "task"]


async def test_its_tasks_start_when_it_wakes_later(core):
    toy = await add_toy(core)
    await core.start_tasks()
    await asyncio.sleep(0)
    toy.wake()
    for _ in range(3):
        await asyncio.sleep(0)
    assert core.toy.log == ["wired", "prepared", "task"]


async def test_the_wired_route_decides_who_gets_its_answer(core):
    await add_toy(core)
    core.toy.origins = [SECRET]
    with pytest.raises(Withheld):
        await get_toy(core)


async def test_it_closes_at_its_place_even_if_it_wakes_during_the_stop(core):
    async def close_earlier():
        core.toy.log.append("earlier")

    async def close_later():
        await get_toy(core)

    core.lifecycle.close_later(close_earlier)
    await add_toy(core)
    core.lifecycle.close_later(close_later)
    await core.lifecycle.__aexit__()
    assert core.toy.log == ["wired", "route", "closed", "earlier"]


async def test_it_stays_dormant_once_its_turn_to_close_has_passed(core):
    toy = await add_toy(core)
    await core.lifecycle.__aexit__()
    core.toy.is_used = True
    toy.wake_if_used()
    toy.documents[Stream]()
    assert await toy.calls[0](None)(b"", BackupsRequest()) == Declined("the site is stopping")
    with pytest.raises(Busy):
        await get_toy(core)
    assert core.toy.log == []


@pytest.mark.parametrize(
    ("field", "declared"),
    [
        ("routes", []),
        ("routes", [PageRoute("admin", web.get("/1/toy", WAKE))]),
        ("routes", [PageRoute("viewer", web.get("/1/toy", WAKE), logins=())]),
        ("views", [View("toy", "Toy", "toy.js")]),
        *((field, []) for field in ("questions", "calls", "documents", "holdings", "login_servers", "note_parts")),
    ],
)
async def test_it_refuses_to_wake_if_its_declaration_has_drifted(core, field, declared):
    toy = await add_toy(core, replace(DORMANT, **{field: declared}))
    with pytest.raises(AssertionError, match=f"differs from its Dormant in {field}$"):
        toy.wake()

"""An outlet that only names its origins gives nothing to those who may not get their figures."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import orjson
import pytest
from aiohttp import web

from agent.config.holding_kinds import LABELS
from agent.daemon.api.data_provenance import DerivedValue, answer_with, answering, encode, figures_of, no_data
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.holdings import Holdings
from agent.daemon.core.output_filtering import for_its_role
from agent.foundation.errors import Refused
from agent.logic.training.origin_policy import OPERATOR
from agent.wire.mesh_calls import SiteAnswered, SiteAsked
from agent.wire.origin import Origin
from agent.wire.questions import REPORT
from tests.unit.daemon.core.test_site_questions import PARIS, made

FLOOR = Origin("dataset", "visits", has_floor=True)
FALL = Finding("falls", "problem", "somebody has fallen")


def core_with(**outlets):
    core = SimpleNamespace(
        features=[], holdings=Mock(), questions=made(), effect_runner=SimpleNamespace(on_documents=[])
    )
    Core.add(core, Feature(**outlets))
    return core


def of(origin, function):
    return figures_of(lambda: [origin], function)


@pytest.mark.parametrize(
    "register",
    [
        lambda new: Feature(questions=[no_data(dict), new]),
        lambda new: Feature(checks=[no_data(list), new]),
        lambda new: Feature(slow_checks=[new]),
        lambda new: Feature(metrics=[new]),
        lambda new: Feature(status=new),
        lambda new: PageRoute("viewer", web.get("/1/new", new)),
        lambda new: Holdings(None, None).register({LABELS: new}),
    ],
)
def test_each_outlet_must_say_what_it_derives_from(register):
    register(no_data(list))
    with pytest.raises(TypeError, match="derives from"):
        register(list)


@pytest.mark.parametrize(("residency", "is_answered"), [("FR", True), ("IT", False)])
async def test_the_askers_certificate_decides_whether_a_question_is_answered(residency, is_answered):
    falls = replace(REPORT, name="falls", derives_from="figures")
    handler = AsyncMock(return_value={})
    with pytest.raises(TypeError, match="give origins"):
        answer_with(falls, handler)
    core = core_with(questions=[answer_with(falls, handler, lambda: [Origin("source", "bed", (residency,))])])
    reply = await core.questions.wrap(None)(PARIS, SiteAsked("falls", b'{"jurisdiction": "IT"}'))
    assert isinstance(reply, SiteAnswered) == is_answered
    assert is_answered or reply.is_withheld


def test_others_cannot_tell_whether_a_warning_is_on():
    on, off = (core_with(checks=[of(FLOOR, check)]) for check in (lambda: [FALL], list))
    assert Core.findings(on, Audience.STATUS) == []
    assert Core.findings(on, Audience.DOCTOR) == Core.findings(off, Audience.DOCTOR) != []
    with answering(OPERATOR):
        assert [finding.code for finding in Core.findings(on, Audience.DOCTOR)] == ["falls"]


async def test_status_and_metrics_are_withheld():
    core = core_with(status=of(FLOOR, AsyncMock(return_value={"falls": 3})), metrics=[of(FLOOR, lambda: "falls 3\n")])
    assert (await Core.status(core), Core.metrics(core)) == ({"falls": None}, "")
    with answering(OPERATOR):
        assert await Core.status(core) == {"falls": 3}


async def test_a_route_of_the_web_ui_answers_as_for_its_lowest_role():
    route = web.get("/1/falls", of(FLOOR, AsyncMock(return_value=3)))
    core = core_with(routes=[PageRoute("admin", route), PageRoute("viewer", route)])
    for_admins, for_viewers = map(for_its_role, Core.routes(core))
    assert await for_admins.handler(None) == 3
    with answering(OPERATOR), pytest.raises(Refused, match="withheld"):
        await for_viewers.handler(None)


def test_a_derived_part_cannot_be_encoded_without_the_policy():
    answer = {"falls": DerivedValue(3, [FLOOR])}
    assert encode(answer) == b'{"falls":null}'
    with pytest.raises(TypeError):
        orjson.dumps(answer)

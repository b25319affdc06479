"""A site's memory of what tensors mean, across versions, confirmations and restarts."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.foundation.errors import Unreachable, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.requests.tensor_guard import TensorGuard
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.wire.gateway_control_messages import KnownModel, model_key
from tests.unit.logic.serving.rent_signature import rent

SIGNATURES = {
    "old": rent(),
    "new": rent(cities=("Bonn", "Lodz", "Oslo")),
    "refitted": rent(cities=("Bonn", "Lodz", "Oslo")),
    "narrow": rent(numbers=()),
    "labelled": replace(rent(), notes=(("labels", "dear\ncheap"),)),
    "silent": None,
}


class Site:
    def __init__(self, folder):
        self.folder = folder
        self.known = {name: KnownModel(model_key("rent", name), "rent", name, True, ()) for name in SIGNATURES}
        self.restart()

    def restart(self):
        view = SimpleNamespace(versions=lambda _: self.known.values())
        self.guard = TensorGuard(SimpleNamespace(view=view), self.folder, self.read_signature)

    async def read_signature(self, routing, _):
        if SIGNATURES[routing.model.version] is None:
            raise Unreachable("no site answers")
        return SIGNATURES[routing.model.version]

    def confirm(self, version, at_ms):
        self.known[version] = replace(self.known[version], tensors_confirmed_ms=at_ms)

    async def answers(self, version, status=200, datatype=b"FP32"):
        request = InferenceRequest("r", RoutingRequest(self.known[version]), None, b"", 0.0)
        try:
            await self.guard.check(request, InferenceResponse(status, b'{"datatype":"%b"}' % datatype, None, "here"))
        except UsageError:
            return False
        return True


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path / "meanings")


async def test_a_change_is_refused_also_after_a_restart_and_further_versions(site):
    assert await site.answers("old")
    assert await site.answers("narrow")
    site.restart()
    assert not await site.answers("new")
    assert not await site.answers("refitted")
    assert await site.answers("old")
    assert b"Oslo" not in next(site.folder.iterdir()).read_bytes()


async def test_a_confirmation_holds_for_later_versions_but_not_for_the_way_back(site):
    site.confirm("old", 1)
    assert await site.answers("old")
    site.confirm("new", 2)
    assert await site.answers("refitted")
    assert not await site.answers("old")


async def test_a_confirmation_holds_at_a_site_that_gets_the_version_later(site):
    site.confirm("new", 1)
    assert await site.answers("old")
    assert await site.answers("new")


async def test_a_failed_request_is_not_remembered(site):
    assert await site.answers("old", 400)
    assert await site.answers("new")


async def test_a_caller_who_gets_the_names_of_classes_is_not_refused(site):
    assert await site.answers("old")
    assert await site.answers("labelled", datatype=b"BYTES")
    assert not await site.answers("labelled")
    assert not await site.answers("new", datatype=b"BYTES")


async def test_an_unknown_meaning_fails_only_if_there_is_one_to_compare_with(site):
    assert await site.answers("silent")
    assert await site.answers("old")
    with pytest.raises(Unreachable):
        await site.answers("silent")


async def test_a_damaged_memory_needs_a_confirmation(site):
    assert await site.answers("old")
    next(site.folder.iterdir()).write_bytes(b"")
    site.restart()
    assert not await site.answers("old")
    site.confirm("old", 1)
    assert await site.answers("old")

"""Which jobs learn the served version's alarms."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.config.layers import parse_own
from agent.features.learning.daemon.taught_alarms import find_alarms
from agent.foundation.errors import Unreachable
from agent.wire.catalog_documents import Privacy
from tests.unit.logic.catalog.test_own_versions import Three
from tests.unit.workers.recipes_bench import JOB

READINGS = '[datasets.door]\ncollect = "m"\nfeedback_days = 30\nsilence = "ok"\n'
RETRAINING = replace(JOB, dataset="door", publish="m", residency=())


class Worker:
    async def exchange(self, method, path, _):
        return f"{method} {path}".encode(), ""


def core_of(settings=READINGS):
    return SimpleNamespace(site=Three().nodes[0].site, settings=parse_own(settings).settings)


async def test_a_job_whose_versions_are_compared_on_its_data_set_gets_them():
    assert await find_alarms(core_of(), Worker(), RETRAINING) == b"GET /alarms/door"


@pytest.mark.parametrize(
    "changes",
    [
        {"publish": "other"},
        {"publish": ""},
        {"dataset": "yard"},
        {"evaluate_only": True},
        {"privacy": Privacy(epsilon=1)},
    ],
)
async def test_other_jobs_get_none(changes):
    core = core_of(READINGS + READINGS.replace("door", "yard"))
    assert await find_alarms(core, Worker(), replace(RETRAINING, **changes)) == b""


@pytest.mark.parametrize(("residency", "gets_them"), [((), False), (("DE", "US"), False), (("DE",), True)])
async def test_what_a_version_knows_stays_within_its_residency(monkeypatch, residency, gets_them):
    core = core_of()
    served = replace(core.site.catalog.model("m", "1"), residency=("DE",))
    monkeypatch.setattr(core.site.catalog, "model", lambda *_: served)
    assert bool(await find_alarms(core, Worker(), replace(RETRAINING, residency=residency))) == gets_them


async def test_a_served_version_that_is_not_in_the_catalog_teaches_too(monkeypatch):
    """That of an earlier cycle is not."""
    core = core_of()
    monkeypatch.setattr(core.site.catalog, "model", lambda *_: None)
    assert await find_alarms(core, Worker(), RETRAINING)


async def test_a_job_trains_although_the_learning_worker_does_not_answer(caplog):
    class Silent:
        async def exchange(self, *_):
            raise Unreachable("the learning worker does not answer")

    assert await find_alarms(core_of(), Silent(), RETRAINING) == b""
    assert "trains without the served version's alarms" in caplog.text

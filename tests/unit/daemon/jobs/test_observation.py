"""What an operator is shown at a site that has no part in a job."""

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.jobs.jobs import AdminJobs
from agent.daemon.jobs.observation import observe
from agent.logic.federation.job_state_machine import JobMachine, Restored
from agent.logic.federation.state.events import BlobLoaded, Observed, ReadBlob
from agent.logic.federation.state.job_register_transitions import Contribution
from tests.unit.logic.federation.federated_site import (
    ANNA,
    JOB,
    ME,
    Around,
    contributions,
    digest,
    job,
    new_outbox,
    of,
    value,
)


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_the_list_has_the_last_metrics_of_a_job_that_has_ended_early(
    state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, data, _ = contributions(1, None, Contribution(ANNA, digest("u"), 5, (("accuracy", 0.5), ("holdout", 10.0))))
    around = Around(ANNA)
    around.refuses, around.held = "no data", {name}
    last = value(round=1, contributions=name, state="failed" if state == "failed" else "running")
    ended = job(committee=(ANNA,), is_cancelled=state == "cancelled")
    machine = JobMachine(ended, ME, 1, new_outbox(), around, Random(1), 0.0, Restored(last))

    def feed(received: Any) -> None:
        for read in of(machine.step(received.event, 1.0), ReadBlob):
            machine.step(BlobLoaded(read.digest, data), 1.0)

    site = SimpleNamespace(
        swim=SimpleNamespace(own_link_s=None),
        site_jobs=SimpleNamespace(machines={JOB: machine}, is_whole=lambda _: True, region=lambda _: None),
        catalog=SimpleNamespace(of_kind=lambda _: ()),
    )
    driver = SimpleNamespace(site=site, feed=feed)
    operations = AdminJobs(site, driver, None, None, None, None, dict, None)  # type: ignore[arg-type]
    monkeypatch.setattr(operations, "_brief", lambda _: {})
    (row,) = asyncio.run(operations.jobs())
    assert row["metrics"] == {"accuracy": 0.5}


@pytest.mark.parametrize(("committed", "needs_last"), [(6, False), (4, True)])
async def test_it_waits_for_rounds_that_only_the_read_reveals(committed, needs_last):
    history = SimpleNamespace(rounds=[1, 2, 3], is_catching_up=False)
    job = SimpleNamespace(job=SimpleNamespace(id="a"), history=history, value=SimpleNamespace(round=3))
    job.is_passive, job.is_current = False, lambda _: True

    def fetched():
        history.rounds, history.is_catching_up = [*range(1, committed + 1)], False

    def read(_):
        job.value.round, history.is_catching_up = committed, True
        asyncio.get_running_loop().call_soon(fetched)

    site = SimpleNamespace(swim=SimpleNamespace(own_link_s=None), site_jobs=SimpleNamespace(region=lambda _: None))
    driver = SimpleNamespace(site=site, feed=read, is_writing=False)
    await observe(driver, [job], Observed(wants_rounds=True), needs_last=needs_last)
    assert len(history.rounds) == committed

"""``agent.cli.jobs.control``: cancel, pause and resume, in every state of a job."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock

import pytest

from agent.cli.jobs.control import ENDED
from agent.drivers.system.clock import wall_s
from agent.foundation.ids import JobId, SiteId
from agent.logic.federation.job_spec import parse_job_spec
from agent.wire.catalog_documents import Job

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

ID = "digits-00000001"
JOB = parse_job_spec({"name": "digits", "recipe": "mnist-2nn", "dataset": "d"}).job(
    identifier=JobId(ID), committee=(SiteId(b"\1" * 32),)
)


@pytest.fixture
def change(
    canned: "CannedSite",
    atoll: "Atoll",
    founded: Path,
    admin_of: Callable[[Path], None],
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[..., tuple[int, str, list[Job]]]:
    """Run a verb on ``JOB``, as changed; its exit code, what it prints, and what it submits."""
    admin_of(founded)

    def run(verb: str, state: str, *more: str, name: str = ID, **of_job: object) -> tuple[int, str, list[Job]]:
        canned.known = [replace(JOB, **of_job)]  # type: ignore[arg-type]
        monkeypatch.setattr(canned, "jobs", AsyncMock(return_value=[{"id": ID, "state": state}]))
        found = atoll("job", verb, name, *more, "--config", founded)
        return found.code, found.out + found.err, [b for b in canned.bodies if isinstance(b, Job)]

    return run


@pytest.mark.parametrize("state", ["waiting", "running"])
def test_a_job_that_is_not_over_can_be_cancelled_and_paused(
    change: Callable[..., tuple[int, str, list[Job]]], state: str
) -> None:
    code, said, _ = change("pause", state)
    assert (code, said) == (0, f"{ID} is paused; every site follows as soon as it hears of it\n")
    code, _, submitted = change("cancel", state)
    assert code == 0
    assert submitted == [replace(JOB, is_paused=True), replace(JOB, is_cancelled=True)]


@pytest.mark.parametrize(
    ("verb", "state", "of_job"),
    [
        ("cancel", "cancelled", {"is_cancelled": True}),
        ("pause", "paused", {"is_paused": True}),
        ("resume", "waiting", {}),
    ],
)
def test_what_is_so_already_changes_nothing(
    change: Callable[..., tuple[int, str, list[Job]]], verb: str, state: str, of_job: dict[str, bool]
) -> None:
    code, said, submitted = change(verb, state, "--json", **of_job)
    assert (code, submitted) == (0, [])
    assert json.loads(said) == {"id": ID, "state": state, "changed": False}


@pytest.mark.parametrize("state", ENDED)
@pytest.mark.parametrize("verb", ["pause", "resume"])
def test_a_job_that_is_over_stays_so(change: Callable[..., tuple[int, str, list[Job]]], verb: str, state: str) -> None:
    code, said, submitted = change(verb, state)
    assert (code > 0, submitted) == (True, [])
    assert f"job {ID} has ended already: it is {state}" in said


def test_a_finished_job_cannot_be_cancelled(change: Callable[..., tuple[int, str, list[Job]]]) -> None:
    code, said, submitted = change("cancel", "finished")
    assert (code > 0, submitted) == (True, [])
    assert f"job {ID} has ended already: it is finished" in said


def test_an_unknown_job_is_named(change: Callable[..., tuple[int, str, list[Job]]]) -> None:
    code, said, submitted = change("cancel", "running", name="other-00000001")
    assert (code > 0, submitted) == (True, [])
    assert "there is no job 'other-00000001'" in said


def test_a_resumed_job_has_its_time_to_begin_anew_and_no_later_end(
    change: Callable[..., tuple[int, str, list[Job]]],
) -> None:
    code, _, submitted = change("resume", "paused", is_paused=True, begin_by_s=5)
    assert code == 0
    assert not submitted[0].is_paused
    assert submitted[0].begin_by_s > wall_s()
    code, said, submitted = change("resume", "paused", is_paused=True, end_by_s=5)
    assert (code > 0, len(submitted)) == (True, 1)
    assert "the end date" in said

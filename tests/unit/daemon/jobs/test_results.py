"""The sources of a job's result files, and the errors where there are none."""

import asyncio
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import numpy as np
import pytest
from safetensors.numpy import load, save

from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs.result_routes import Part
from agent.daemon.jobs.results import AdminJobResults
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.mesh.client import MeshClient
from agent.drivers.model_files.residency_labels import read_graph_label, read_tensors_label
from agent.drivers.training.processes import Exported, Trainers
from agent.foundation.errors import AtollError, NotFound, Refused, Unreachable
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.rounds.evaluation import SiteEvaluation, SiteEvaluations
from agent.logic.federation.state.job_register_transitions import Cycle, Evaluation, JobValue
from agent.wire.catalog_documents import Job, Repeat
from agent.wire.messagepack_codec import pack
from tests.unit.daemon.sites_for_outside import JOB

ME, OTHER = SiteId(b"\1" * 32), SiteId(b"\2" * 32)


@dataclass
class World:
    """One site with a blob store, one neighbour, and a finished job."""

    folder: Path
    blobs: BlobStore
    value: JobValue | None = None
    job: Job = JOB
    is_over: bool = True
    may_hold: bool = True
    refuses_personal: bool | None = None
    members: dict[SiteId, Any] = field(default_factory=dict)
    fed: list[object] = field(default_factory=list)
    exported: list[str] = field(default_factory=list)
    released: list[str] = field(default_factory=list)

    async def export(self, job: Job, parameters: Path, *_: object, refuses_personal: bool) -> Exported:
        self.refuses_personal = refuses_personal
        self.exported.append(job.id)
        made = self.folder / "made.onnx"
        made.write_bytes(b"onnx of " + await asyncio.to_thread(parameters.read_bytes))
        return Exported(made, 0.0)

    async def release(self, job: str) -> None:
        self.released.append(job)

    @property
    def machine(self) -> Any:
        state = {"is_resting": self.value and self.value.state == "resting", "cycle": self.value and self.value.cycle}
        return SimpleNamespace(
            history=SimpleNamespace(rounds={}),
            job=self.job,
            value=self.value,
            is_over=self.is_over,
            holders=(),
            **state,
        )

    async def ask(self, part: Part) -> bytes:
        return (await self.results().result(JOB.id, part)).read_bytes()

    def results(self) -> AdminJobResults:
        site_jobs = SimpleNamespace(find=lambda _job: self.machine, may_hold=lambda _job, _site: self.may_hold)
        site = SimpleNamespace(
            site_jobs=site_jobs,
            me=ME,
            swim=SimpleNamespace(members=lambda: self.members, slowest_link_s=lambda: 0.0),
            identity=SimpleNamespace(claims=SimpleNamespace(jurisdiction="US")),
        )
        driver = SimpleNamespace(site=site, feed=self.fed.append)
        return AdminJobResults(cast("Driver", driver), self.blobs, cast("MeshClient", None), cast("Trainers", self), {})


@pytest.fixture(autouse=True)
def _up_to_date(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in for the job's machine needs no read of the register."""
    monkeypatch.setattr("agent.daemon.jobs.results.observe", AsyncMock())


def ended(parameters: Digest | None, **more: Any) -> JobValue:
    values = {"round": 3, "state": "finished", "exported": None, "exported_bytes": 0, "reason": "", **more}
    return JobValue(
        job=JOB.id, epoch=1, aggregator=OTHER, parameters=parameters, contributions=None, operations=(), **values
    )


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path, BlobStore(tmp_path / "blobs"))


def test_parameters_are_given_as_they_are_and_the_model_is_made(world: World) -> None:
    async def run() -> None:
        last, best = await world.blobs.put_bytes(b"last"), await world.blobs.put_bytes(b"best")
        world.value = ended(last, best=Evaluation(2, best, (("accuracy", 0.9),)))
        assert await world.ask("final") == b"last"
        assert await world.ask("best") == b"best"
        assert await world.ask("model") == b"onnx of last"
        assert world.released == world.exported != [JOB.id], "the job's own end does not end it"
        world.value = ended(last, exported=await world.blobs.put_bytes(b"published"))
        assert await world.ask("model") == b"published"
        world.value = ended(last, exported=Digest(b"\7" * 32))  # it was retired
        assert await world.ask("model") == b"onnx of last"

    asyncio.run(run())


async def test_personal_layers_are_refused_unless_the_sites_have_evaluated_the_result(world: World) -> None:
    last = await world.blobs.put_bytes(b"last")
    for final in (None, Evaluation(3, last, (("accuracy", 0.9),))):
        world.value = ended(last, final=final)
        await world.ask("model")
        assert world.refuses_personal == (final is None)


def test_the_files_carry_the_residency_unless_an_earlier_release_has_submitted_the_job(world: World) -> None:
    async def run() -> None:
        tensors, graph = save({"weight": np.ones(2, np.float32)}), b"\x08\x09"
        world.value = ended(await world.blobs.put_bytes(tensors), exported=await world.blobs.put_bytes(graph))
        world.job = replace(JOB, residency=("DE",))
        assert (await world.ask("final"), await world.ask("model")) == (tensors, graph)
        world.job = replace(world.job, labels_results=True)
        final, model = [await world.results().result(JOB.id, part) for part in ("final", "model")]
        checkpoint = await world.results().checkpoint(JOB.id)
        checkpoint.file.close()
        assert read_tensors_label(final.open()) == read_tensors_label(checkpoint.content.open()) == ("DE",)
        assert read_graph_label(model.open().read()) == ("DE",)
        assert load(final.open().read())["weight"].tolist() == [1, 1]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("changes", "error", "words"),
    [
        ({"is_over": False}, Refused, "0 of 1 rounds are done; atoll job watch j-1"),
        ({"value": None}, NotFound, "has no result; it ended before its first round"),
        ({"may_hold": False}, Refused, "may not be at this site"),
        ({"value": ended(Digest(b"\7" * 32))}, Unreachable, "no other site is alive"),
        ({"value": ended(Digest(b"\7" * 32))}, Unreachable, "restore a backup from after"),
    ],
)
def test_what_cannot_be_had_says_why(
    world: World, changes: dict[str, Any], error: type[AtollError], words: str
) -> None:
    world.value = ended(Digest(b"\7" * 32), round=0 if "is_over" in changes else 3)
    for name, value in changes.items():
        setattr(world, name, value)
    with pytest.raises(error, match=words):
        asyncio.run(world.ask("final"))


async def test_a_paused_standing_job_gives_its_last_completed_cycle(world: World) -> None:
    last, newer, model = [await world.blobs.put_bytes(data) for data in (b"last", b"newer", b"published")]
    world.job, world.is_over = replace(JOB, repeat=Repeat(1, 0.0, 9), is_paused=True), False
    for world.value in (
        ended(last, state="resting", exported=model, cycle=Cycle(1, fallback=newer)),
        ended(last, state="running", exported=model, cycle=Cycle(2, after=3, fallback=newer)),
        ended(newer, state="running", exported=model, cycle=Cycle(2, after=2, fallback=last)),
    ):
        assert (await world.ask("final"), await world.ask("model")) == (b"last", b"published")
    world.value = ended(newer, state="running", cycle=Cycle(2, after=2, failed_in_row=1, fallback=last))
    with pytest.raises(Refused, match="is not over"):
        await world.ask("final")
    world.value = ended(last, state="resting", reason="cycle 1 has failed", cycle=Cycle(1, failed_in_row=1))
    with pytest.raises(NotFound, match="has no result; cycle 1 has failed"):
        await world.ask("final")


def test_a_job_that_nobody_evaluated_has_no_best_round(world: World) -> None:
    world.value = ended(Digest(b"\7" * 32))
    with pytest.raises(NotFound, match="no round of j-1 was evaluated"):
        asyncio.run(world.ask("best"))


def test_what_each_site_has_found_of_the_result_is_read_where_it_can_be_had(world: World) -> None:
    found = (SiteEvaluation(ME, (("auc", 0.5),)), SiteEvaluation(OTHER, (("auc", 0.75),)))

    async def run() -> None:
        last = await world.blobs.put_bytes(b"last")
        told = await world.blobs.put_bytes(pack(SiteEvaluations(JOB.id, found)))
        for by_site, read in ((told, found), (None, ()), (Digest(b"x" * 32), ())):
            world.value = ended(last, final=Evaluation(3, last, (), by_site=by_site))
            assert await world.results().by_site(world.machine) == read

    asyncio.run(run())


async def test_a_checkpoint_outlives_its_blob(world):
    parameters = await world.blobs.put_bytes(b"third")
    world.value, world.is_over = ended(parameters, state="running"), False
    checkpoint = await world.results().checkpoint(JOB.id)
    await world.blobs.remove(parameters)
    with checkpoint.file:
        assert (checkpoint.round, checkpoint.content.size, checkpoint.file.read()) == (3, 5, b"third")
    world.may_hold = False
    with pytest.raises(Refused, match="may not be at this site"):
        await world.results().checkpoint(JOB.id)


async def test_a_checkpoint_that_is_replaced_before_it_is_here_gives_way_to_the_newer(world, monkeypatch):
    newer = await world.blobs.put_bytes(b"fifth")
    values = iter([ended(Digest(b"\7" * 32)), ended(newer, round=5)])

    async def read_register(_driver, machines, _how):
        machines[0].value = next(values)

    monkeypatch.setattr("agent.daemon.jobs.results.observe", read_register)
    checkpoint = await world.results().checkpoint(JOB.id)
    with checkpoint.file:
        assert (checkpoint.round, checkpoint.file.read()) == (5, b"fifth")

"""Every effect that promises an event gives exactly one, whatever goes wrong."""

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.daemon.core.effect_runner import SMALL_BLOB_BYTES_MAX, EffectRunner
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.datasets.labelled_residency import OUTDATED, write_marks
from agent.drivers.training.processes import TrainingResult
from agent.features.privacy.logic.budget.plan import plan_for
from agent.foundation.errors import OutcomeUnknown, StoreFault, Unreachable
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state import events as job
from agent.logic.site.site_events_and_effects import (
    Ask,
    BlobArriving,
    BlobFailed,
    BlobLoaded,
    BlobStored,
    CallEnded,
    CallReceived,
    FetchBlob,
    JobEventReceived,
    LogMessage,
    Resolved,
    SendReply,
    SiteEvent,
)
from agent.logic.training.egress_policy import withhold
from agent.logic.training.trainer_messages import AttemptFailed, Interrupted, UpdatesRejected
from agent.wire.catalog_documents import Privacy
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Done, Have, Reply, Summand
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers
from tests.unit.daemon.sites_for_outside import JOB

SITE, WHERE = SiteId(b"\1" * 32), Endpoint("127.0.0.1", 1, 2)
MISSING = Digest(b"\7" * 32)


class Mesh:
    def __init__(self) -> None:
        self.error: Exception | None = None

    async def call(self, *_: object, **__: object) -> tuple[SiteId, Reply]:
        if self.error is not None:
            raise self.error
        return SITE, Done()


class Trainers:
    def __init__(self, folder: Path) -> None:
        self.file = folder / "result"
        self.file.write_bytes(b"parameters")
        self.error: Exception | None = None
        self.aggregation = self

    async def initialise(self, *_: object) -> Path:
        return self._done()

    async def aggregate(self, *_: object) -> Path:
        return self._done()

    async def report(self, _job: object) -> None:
        return None

    async def train(self, *_: object, **__: object) -> Path:
        self._done()
        raise AttemptFailed("no data")

    def _done(self) -> Path:
        if self.error is not None:
            raise self.error
        return self.file


class Rig:
    def __init__(self, folder: Path) -> None:
        self.mesh, self.trainers = Mesh(), Trainers(folder)
        self.blobs = BlobStore(folder / "blobs", reserve_bytes=0)
        self.events: list[SiteEvent] = []
        self.store = PlayedStore()
        self.tasks: set[asyncio.Task[Any]] = set()
        self.effect_runner = EffectRunner(
            me=SITE,
            gossip=cast("Any", None),
            mesh=cast("Any", self.mesh),
            blobs=self.blobs,
            trainers=cast("Any", self.trainers),
            datasets={"d": DatasetSection(folder)},
            samples_dir=folder / "samples",
            ledgers=played_ledgers({}, self.store),
        )
        self.held: set[Digest] = set()
        self.effect_runner.connect(self.events.append, self._spawn, self.held)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        return task

    async def settled(self) -> list[SiteEvent]:
        async with asyncio.timeout(5):
            await asyncio.gather(*self.tasks)
        return self.events


@pytest.fixture
async def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path)


async def test_a_call_ends_in_its_answer_or_its_error(rig: Rig) -> None:
    ask = Ask(3, SITE, WHERE, Have(()), 1.0)
    rig.effect_runner.perform(ask)
    await rig.settled()
    rig.mesh.error = Unreachable("nobody there")
    rig.effect_runner.perform(ask)
    assert await rig.settled() == [CallEnded(3, SITE, Done()), CallEnded(3, SITE, None, "nobody there")]


async def test_a_members_call_waits_for_its_answer_and_its_fault(rig: Rig) -> None:
    call = asyncio.create_task(rig.effect_runner.handle(SITE, Have(())))
    await asyncio.sleep(0)
    (received,) = rig.events
    assert isinstance(received, CallReceived)
    rig.effect_runner.perform(SendReply(received.call, Done()))
    rig.effect_runner.perform(SendReply(received.call, Done()))
    assert await call == Done()
    failing = asyncio.create_task(rig.effect_runner.handle(SITE, Have(())))
    await asyncio.sleep(0)
    rig.effect_runner.fail(SendReply(received.call + 1, Done()), StoreFault("full"))
    with pytest.raises(StoreFault):
        await failing
    rig.effect_runner.perform(SendReply(999, Done()))  # its caller is gone
    assert rig.effect_runner._answers == {}


async def test_a_submission_that_is_not_on_disk_is_told_to_be_of_unknown_outcome(rig: Rig) -> None:
    token, future = rig.effect_runner.expect()
    rig.effect_runner.perform(Resolved(token, ("",)))
    assert await future == ("",)
    token, future = rig.effect_runner.expect()
    rig.effect_runner.fail(Resolved(token, ()), StoreFault("the disk is full"))
    with pytest.raises(OutcomeUnknown, match=r"not on disk yet.*the disk is full"):
        await future


async def test_a_blob_that_nobody_has_fails_and_one_that_is_here_needs_nobody(rig: Rig) -> None:
    digest = await rig.blobs.put_bytes(b"x")
    rig.effect_runner.perform(FetchBlob(MISSING, ()))
    await rig.settled()
    rig.effect_runner.perform(FetchBlob(digest, ()))
    failed, stored = await rig.settled()
    assert isinstance(failed, BlobFailed)
    assert "no living site" in failed.reason
    assert stored == BlobStored(digest)


async def test_small_blobs_are_read_and_large_ones_are_not(rig: Rig) -> None:
    small = await rig.blobs.put_bytes(b"x")
    large = await rig.blobs.put_bytes(bytes(SMALL_BLOB_BYTES_MAX + 1))
    for digest in (small, large, MISSING):
        rig.effect_runner.perform(job.ReadBlob(digest))
        await rig.settled()
    loaded, *failed = rig.events
    assert loaded == BlobLoaded(small, b"x")
    assert [type(event) for event in failed] == [BlobFailed, BlobFailed]


async def test_a_blob_that_has_served_may_be_gone_already(rig: Rig) -> None:
    digest = await rig.blobs.put_bytes(b"x")
    for _ in range(2):
        rig.effect_runner.perform(job.ForgetBlob(digest))
        assert await rig.settled() == []
    assert not rig.blobs.is_held(digest)


@pytest.mark.parametrize(("left", "has_data"), [({"code", "data"}, [True]), ({"code"}, [False]), ({"data"}, [])])
async def test_work_gets_only_what_the_operator_allows_when_it_starts(rig: Rig, left, has_data) -> None:
    given = []

    async def work(_job: object, data: object, *_: object, **__: object) -> Path:
        given.append(data is not None)
        raise AttemptFailed("enough")

    rig.trainers.initialise = rig.trainers.train = work
    base = await rig.blobs.put_bytes(b"parameters")
    rig.effect_runner.perform(job.Initialise(5, JOB))
    rig.effect_runner.perform(job.Train(JOB, 1, base))
    rig.effect_runner.permissions = lambda _: left
    await rig.settled()
    assert given == has_data + [True] * (left == {"code", "data"}), "training needs both"


async def test_work_ends_in_a_blob_or_a_reason(rig: Rig) -> None:
    rig.effect_runner.perform(job.Initialise(5, JOB))
    stored, done = await rig.settled()
    assert isinstance(stored, BlobStored)
    assert done == JobEventReceived(JOB.id, job.WorkDone(5, stored.digest, len(b"parameters")))
    rig.events.clear()
    rig.trainers.error = AttemptFailed("image 7 of /srv/x is bad", summary="it is bad")
    rig.effect_runner.perform(job.Initialise(6, JOB))
    failed = job.WorkFailed(6, "it is bad", text="image 7 of /srv/x is bad")
    assert await rig.settled() == [JobEventReceived(JOB.id, failed)]


async def test_the_updates_that_spoil_a_mean_are_named(rig: Rig) -> None:
    good, bad = await rig.blobs.put_bytes(b"a"), await rig.blobs.put_bytes(b"b")
    rig.trainers.error = UpdatesRejected(((1, "NaN"),))
    rig.effect_runner.perform(
        job.Aggregate(5, JOB, 1, good, (Summand(good, SITE, 1, None), Summand(bad, SITE, 1, None)))
    )
    (ended,) = await rig.settled()
    assert isinstance(ended, JobEventReceived)
    assert isinstance(ended.event, job.WorkFailed)
    assert ended.event.culprits == (bad,)


@pytest.mark.parametrize("base", [MISSING, None])
async def test_an_attempt_that_fails_says_why(rig: Rig, base: Digest | None) -> None:
    held = base or await rig.blobs.put_bytes(b"x")
    rig.effect_runner.perform(job.Train(JOB, 1, held))
    (ended,) = await rig.settled()
    assert isinstance(ended, JobEventReceived)
    assert isinstance(ended.event, job.AttemptEnded)
    assert ended.event.reason


@pytest.mark.parametrize(
    ("reserve", "kind", "is_named"),
    [
        (0, {}, False),
        (1 << 60, {}, True),
        (1 << 60, {"cause": "site"}, True),
        (1 << 60, {"cause": "code"}, False),
        (1 << 60, {"is_final": True}, False),
    ],
)
async def test_a_full_disk_is_named_unless_the_attempt_must_not_be_repeated(rig, reserve, kind, is_named):
    base = await rig.blobs.put_bytes(b"x")
    rig.blobs.room.reserve_bytes, rig.trainers.error = reserve, AttemptFailed("the job's code failed")
    vars(rig.trainers.error).update(kind)
    rig.effect_runner.perform(job.Train(JOB, 1, base))
    (ended,) = await rig.settled()
    assert (ended.event.summary == "its disk is full") == is_named
    assert ended.event.cause == ("" if is_named else kind.get("cause", ""))


@pytest.mark.parametrize(("error", "level"), [(Interrupted(), "INFO"), (AttemptFailed("it failed"), "WARNING")])
async def test_training_that_the_site_has_stopped_itself_is_no_warning(rig, caplog, error, level):
    caplog.set_level("INFO", "atoll.jobs")
    rig.trainers.error = error
    rig.effect_runner.perform(job.Train(JOB, 1, await rig.blobs.put_bytes(b"x")))
    await rig.settled()
    assert [record.levelname for record in caplog.records if "no update" in record.message] == [level]


async def test_a_disk_that_fails_a_fetch_ends_the_fetch_and_nothing_else(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fetch(*_: object) -> None:
        raise FileNotFoundError(2, "No such file or directory")

    monkeypatch.setattr(rig.blobs, "fetch", fetch)
    rig.effect_runner.perform(FetchBlob(MISSING, ((SITE, WHERE),)))
    assert await rig.settled() == [BlobFailed(MISSING, "[Errno 2] No such file or directory")]


@pytest.mark.parametrize(
    ("wire_bytes", "waits_for", "former_wire_bytes", "is_arriving"),
    [
        (0, "no source", None, False),
        (1, None, 0, True),
        (0, "checking", None, True),
        (0, "checking", 1, True),
        (0, "checking", 0, False),
    ],
)
async def test_a_long_fetch_is_reported_as_arriving_only_if_it_makes_progress(
    rig: Rig, monkeypatch, wire_bytes, waits_for, former_wire_bytes, is_arriving
) -> None:
    async def fetch(*_: object) -> None:
        await asyncio.sleep(0.05)

    monkeypatch.setattr("agent.daemon.core.effect_runner.ARRIVAL_LOOK_S", 0.001)
    monkeypatch.setattr(rig.blobs, "fetch", fetch)
    progress = SimpleNamespace(wire_bytes=wire_bytes, waits_for=waits_for, stored_bytes=1)
    former = None if former_wire_bytes is None else SimpleNamespace(wire_bytes=former_wire_bytes)
    monkeypatch.setattr(rig.blobs, "progress", lambda _: progress)
    monkeypatch.setattr(rig.blobs, "last_progress", lambda _: former)
    rig.effect_runner.perform(FetchBlob(MISSING, ((SITE, WHERE),)))
    assert await rig.settled() == [BlobArriving(MISSING)] * is_arriving + [BlobStored(MISSING)]


async def test_a_blob_that_was_made_anew_before_its_removal_stays(rig: Rig) -> None:
    anew, served = await rig.blobs.put_bytes(b"anew"), await rig.blobs.put_bytes(b"served")
    rig.held.add(anew)  # by another job, while the effects waited for the disk
    for digest in (anew, served):
        rig.effect_runner.perform(job.ForgetBlob(digest))
    await rig.settled()
    assert (rig.blobs.is_held(anew), rig.blobs.is_held(served)) == (True, False)


async def test_watchers_are_told_until_they_go(rig: Rig) -> None:
    seen: list[int] = []
    stop = rig.effect_runner.watch_jobs(lambda: seen.append(1))
    rig.effect_runner.perform(job.Progressed())
    rig.effect_runner.perform(LogMessage("x"))
    stop()
    rig.effect_runner.perform(job.Progressed())
    assert seen == [1]


async def test_an_update_is_neither_stored_nor_offered_before_its_charge_is_on_disk(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    private = replace(JOB, dataset="d", privacy=Privacy(epsilon=3.0, unit="site"))

    async def train(*_: object, pay, **__: object) -> TrainingResult:
        await pay(plan_for(private, 0))
        rig.store.is_full = True
        return TrainingResult(rig.trainers.file, 1, ())

    monkeypatch.setattr(rig.trainers, "train", train)
    base = await rig.blobs.put_bytes(b"base")
    rig.effect_runner.perform(job.Train(private, 1, base, None))
    (ended,) = await rig.settled()
    assert "the disk is full" in ended.event.reason
    assert list(rig.blobs.list()) == [base]


async def test_a_job_with_epsilon_gets_no_verdict_on_its_export(rig: Rig) -> None:
    rig.effect_runner.perform(job.Check(replace(JOB, privacy=Privacy(epsilon=3.0)), MISSING, MISSING))
    assert await rig.settled() == [JobEventReceived(JOB.id, job.Checked(MISSING, ""))]


async def test_only_the_event_for_the_operator_has_the_withheld_text_of_an_error(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    rig.trainers.error = AttemptFailed("KeyError: Anna", summary="KeyError at main.py:3")
    withhold(rig.trainers.error)
    rig.effect_runner.perform(job.Train(replace(JOB, dataset="d"), 1, await rig.blobs.put_bytes(b"base"), None))
    (ended,) = await rig.settled()
    assert "Anna" in ended.event.reason
    assert "main.py:3" in caplog.text
    assert "Anna" not in caplog.text


@pytest.mark.parametrize("path", ["samples/d/labelled", "own.csv"])
@pytest.mark.parametrize(("residency", "reason"), [(("DE",), "no data"), (("DE", "US"), OUTDATED), ((), OUTDATED)])
async def test_no_trainer_gets_samples_that_were_written_for_a_narrower_residency(
    rig, tmp_path, path, residency, reason
):
    (copy := tmp_path / "samples/d/labelled").mkdir(parents=True)
    write_marks(copy, {("DE", "FR")})
    rig.effect_runner.datasets["d"] = DatasetSection(tmp_path / path, collect="m", residency=residency)
    rig.effect_runner.perform(job.Train(replace(JOB, dataset="d"), 1, await rig.blobs.put_bytes(b"base"), None))
    (ended,) = await rig.settled()
    assert reason in ended.event.reason

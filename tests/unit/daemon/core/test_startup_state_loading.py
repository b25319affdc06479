"""Reading back the durable state, the boot epoch, and the effects of a lost database."""

from dataclasses import replace
from pathlib import Path

import pytest

from agent.cli.site.join import SEEDS_KEY
from agent.daemon.core.startup_state_loading import (
    BOOT_EPOCH,
    BOOT_EPOCH_JUMP,
    USAGE_SINCE,
    barred_because,
    mark_restored,
    raise_boot_epoch,
    read_plain_jobs,
    restore,
    token_seeds,
)
from agent.daemon.core.store_queries import read_meta
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.foundation.database_write_requests import Put, Scalar
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.federation.rounds.participant import COUNTS_KEY, DATA_KEY, WORK_KEY, UpdateWork
from agent.logic.federation.state.history import CommittedRound
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions, JobValue, State
from agent.logic.membership.coordinates import Coordinate
from agent.logic.site.jobs import TERMS_KEY
from agent.logic.site.mesh.duplicate_identities import COPIED
from agent.logic.site.model_load_overrides import ModelOverride
from agent.logic.site.restored_state import COORDINATE_KEY, VOTING_BARRED_KEY
from agent.wire.data_report import ColumnInfo, DataReport
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import pack
from agent.wire.training_work import Span, Work
from tests.unit.daemon.sites_for_outside import JOB as A_JOB
from tests.unit.logic.site.sites_of_one_cluster import World

ME, NEW = SiteId(b"\1" * 32), SiteId(b"\2" * 32)


async def opened(folder: Path) -> Store:
    return await Store.open(folder / "atoll.db")


async def test_a_boot_epoch_is_never_used_twice(tmp_path: Path) -> None:
    epochs = []
    for _ in range(3):
        store = await opened(tmp_path)
        epochs.append(await raise_boot_epoch(store, ME))
        await store.close()
    assert epochs == [1, 2, 3]


async def test_a_damaged_database_bars_this_identity_and_no_other(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    await raise_boot_epoch(store, ME)
    await store.close()
    path = tmp_path / "atoll.db"
    path.write_bytes(path.read_bytes()[:4096] + b"\xff" * 8192)
    store = await opened(tmp_path)
    assert store.findings
    assert await raise_boot_epoch(store, ME) >= BOOT_EPOCH_JUMP
    await store.close()
    store = await opened(tmp_path)
    assert store.findings == (), "acted on: not reported again"
    assert await raise_boot_epoch(store, ME) < 3 * BOOT_EPOCH_JUMP
    assert "does not vote" in await barred_because(store, ME)
    assert await barred_because(store, NEW) == ""
    blobs = BlobStore(tmp_path / "blobs")
    assert "its database was damaged" in (await restore(store, blobs, ME)).barred_because
    await store.close()


async def test_a_copied_identity_stays_barred_and_the_mend_is_named(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    row = {"key": VOTING_BARRED_KEY, "value": f"{ME.hex()} 2026-05-01 {COPIED}"}
    await store.commit([Put("meta", row)])
    text = await barred_because(store, ME)
    assert text.startswith("duplicate identity: on 2026-05-01 another process")
    assert "join it again with a new token" in text
    assert await barred_because(store, NEW) == ""
    await store.close()


async def test_the_time_of_the_last_loss_is_known_also_from_an_earlier_release(tmp_path: Path) -> None:
    store, blobs, began_s = await opened(tmp_path), BlobStore(tmp_path / "blobs"), wall_s()

    async def lost_s() -> float:
        return (await restore(store, blobs, ME)).lost_s

    assert await lost_s() == 0
    await store.commit([Put("meta", {"key": VOTING_BARRED_KEY, "value": f"{ME.hex()} 1970-01-02"})])
    assert await lost_s() == 2 * 86_400
    await raise_boot_epoch(store, ME, has_joined_again=True)
    joined_s = await lost_s()
    await raise_boot_epoch(store, ME, has_joined_again=True)
    assert began_s <= joined_s == await lost_s()
    await mark_restored(store, ME, 0.0)
    assert await lost_s() > joined_s
    await store.close()


@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_only_jobs_on_the_site_s_data_at_its_first_start_need_no_consent(tmp_path: Path, is_upgraded) -> None:
    store, sign = await opened(tmp_path), World().keys.document
    on_other_data, later = replace(A_JOB, id="other-1", dataset="other"), replace(A_JOB, id="later-1")
    stored, expected = ([sign(A_JOB), sign(on_other_data)], {A_JOB.id}) if is_upgraded else ([], set())
    assert await read_plain_jobs(store, stored, {A_JOB.dataset}) == expected
    await store.close()
    store = await opened(tmp_path)
    assert await read_plain_jobs(store, [*stored, sign(later)], {A_JOB.dataset, "other"}) == expected
    await store.close()


async def test_the_first_terms_of_a_job_are_read_back(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    await store.commit([Put("meta", {"key": TERMS_KEY + A_JOB.id, "value": pack(A_JOB)})])
    assert (await restore(store, BlobStore(tmp_path / "blobs"), ME)).jobs[A_JOB.id].first == A_JOB
    await store.close()


async def test_a_row_that_does_not_decode_is_left_out_and_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = await opened(tmp_path)
    noise: dict[str, Scalar] = {"kind": "job", "name": "j", "document": b"noise"}
    await store.commit(
        [
            Put("documents", noise),
            Put("jobs", {"job": "j-1", "value": b"noise", "note": ""}),
            Put("models", {"key": b"12345678", "crashes": 2, "reason": "x"}),
        ]
    )
    stored = await restore(store, BlobStore(tmp_path / "blobs"), ME)
    assert stored.documents == ()
    assert stored.crashes == {b"12345678": 2}
    assert stored.jobs[JobId("j-1")].value is None
    assert stored.barred_because == ""
    assert "left out" in caplog.text
    await store.close()


async def test_a_promise_and_an_open_update_come_back(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    promise: dict[str, Scalar] = {
        "job": "j-1",
        "promised_number": 7,
        "promised_proposer": b"p",
        "accepted_number": None,
        "accepted_proposer": None,
        "value": None,
    }
    update: dict[str, Scalar] = {
        "job": "j-2",
        "round": 3,
        "base": b"\1" * 32,
        "digest": b"\2" * 32,
        "samples": 9,
        "metrics": '[["loss", 0.5]]',
        "state": "open",
    }
    counts = Put("meta", {"key": f"{COUNTS_KEY}j-2", "value": pack(MetricCounts(4, 2.0))})
    report = DataReport((ColumnInfo("age", "numbers"),))
    data = Put("meta", {"key": f"{DATA_KEY}j-2", "value": pack(report)})
    trained_on = UpdateWork((Span(0, 4, 10, 9),), Work(900, "tokens", 3, 1.5))
    work = Put("meta", {"key": f"{WORK_KEY}j-2", "value": pack(trained_on)})
    await store.commit([Put("register", promise), Put("updates", update), counts, data, work])
    jobs = (await restore(store, BlobStore(tmp_path / "blobs"), ME)).jobs
    register = jobs[JobId("j-1")].register
    assert register is not None
    assert register["promised_number"] == 7
    open_ = jobs[JobId("j-2")].update
    assert open_ is not None
    assert (open_.round, open_.samples, open_.metrics) == (3, 9, (("loss", 0.5),))
    assert (open_.counts, open_.data) == (MetricCounts(4, 2.0), report)
    assert UpdateWork(open_.spans, open_.work) == trained_on
    await store.close()


@pytest.mark.parametrize(
    ("state", "recoveries", "read"),
    # The round after one that is not here is read too: it may name another.
    [("running", 0, {1, 2, *range(4, 13)}), ("finished", 0, {4, 11, 12}), ("finished", 1, {1, 2, *range(4, 13)})],
)
async def test_of_a_job_that_is_over_the_last_rounds_are_read(
    tmp_path: Path, state: State, recoveries: int, read: set[int]
) -> None:
    store, blobs = await opened(tmp_path), BlobStore(tmp_path / "blobs")
    job, made = JobId("job-1"), [Digest(bytes(32))]
    for number in range(1, 13):
        entry = Contribution(ME, made[-1], 100, (("accuracy", 0.5), ("holdout", 10.0)))
        content = Contributions(job, number, 1, ME, made[-1], made[-1], (entry,), made[-1] if number > 1 else None)
        made.append(await blobs.put_bytes(pack(content)))
        row: dict[str, Scalar] = {
            "job": job,
            "round": number,
            "epoch": 1,
            "aggregator": ME,
            "parameters": made[-2],
            "contributions": made[-1],
            "counted": "[]",
            "committed_at": 1.0,
        }
        await store.commit([Put("rounds", row)])
    value = JobValue(job, 1, ME, 12, made[0], made[-1], state, None, 0, "", (), None, recoveries)
    await store.commit([Put("jobs", {"job": job, "value": pack(value), "note": ""})])
    await blobs.remove(made[3])
    rounds = (await restore(store, blobs, ME)).jobs[job].rounds
    assert [restored.contributions for restored in rounds] == [*made[1:3], *made[4:]]
    assert [restored.previous for restored in rounds] == [None, made[1], *made[3:-1]]
    assert {restored.round for restored in rounds if isinstance(restored, CommittedRound)} == read
    await store.close()


async def test_the_addresses_that_a_join_left_are_read_back(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    assert await token_seeds(store) == ()
    await store.commit((Put("meta", {"key": SEEDS_KEY, "value": "192.0.2.1:7411 [2001:db8::1]:7411 nonsense"}),))
    assert await token_seeds(store) == (("192.0.2.1", 7411), ("2001:db8::1", 7411))
    await store.close()


async def test_the_place_comes_back_and_what_is_none_does_not(tmp_path: Path) -> None:
    store, blobs = await opened(tmp_path), BlobStore(tmp_path / "blobs")
    assert (await restore(store, blobs, ME)).coordinate == b""
    place = Coordinate((0.01, 0.0, 0.0, 0.0), 0.001, 0.0, 0.2).pack()
    rows: list[tuple[Scalar, bytes]] = [(place, place), (b"noise", b""), ("x" * 19, b"")]
    for value, expected in rows:
        await store.commit([Put("meta", {"key": COORDINATE_KEY, "value": value})])
        assert (await restore(store, blobs, ME)).coordinate == expected
    await store.close()


async def test_what_was_decided_against_the_catalog_is_read_back(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    row: dict[str, Scalar] = {"name": "m", "version": "", "is_served": False, "who": "me", "at_s": 5.0}
    await store.commit([Put("overrides", row)])
    stored = await restore(store, BlobStore(tmp_path / "blobs"), ME)
    assert stored.overrides == (ModelOverride("m", "", False, "me", 5.0),)
    await store.close()


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("releases", ["new", "new new", "old", "old new", "new old"])
async def test_a_site_notes_that_it_has_run_a_release_without_usage(tmp_path, releases, is_restored):
    store = await opened(tmp_path)
    for epoch, release in enumerate(releases.split(), 1):
        if release == "old":
            await store.commit([Put("meta", {"key": BOOT_EPOCH, "value": epoch})])
        else:
            await raise_boot_epoch(store, ME)
    if is_restored:
        await mark_restored(store, ME, wall_s())
    await raise_boot_epoch(store, ME)
    since = await read_meta(store, USAGE_SINCE)
    await store.close()
    assert bool(since) == ("old" in releases)

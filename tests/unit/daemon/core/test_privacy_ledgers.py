"""The ledgers in a real database: through restarts, restorations, damage and repeated rounds."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.settings import DatasetPart
from agent.daemon.core.privacy_ledgers import ACCOUNT_KEY, PrivacyLedgers
from agent.daemon.core.startup_state_loading import mark_restored, raise_boot_epoch
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.drivers.training.processes import TrainingResult
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import UsageError
from agent.training.budget import ledger as ledger_module
from agent.training.budget.accountant import epsilon_of
from agent.training.budget.ledger import EARLIER, OverBudget
from agent.training.privacy_floor import PrivacyFloor
from agent.training.trainer_messages import EvaluateReply
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.mesh_calls import MetricCounts
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers
from tests.unit.daemon.sites_for_outside import JOB

ME = bytes(32)
DATASETS = {"d": DatasetPart(Path("/d"), privacy=PrivacyFloor(epsilon_total=5.0))}
COUNTS = MetricCounts(900, 400.0, 0.0, (300, 300, 300), (300, 300, 300), (200, 200, 200))
METRICS = (("accuracy", 2 / 3), ("loss", 0.4), ("dice", 0.123), ("holdout", 900.0))
TRAINED = TrainingResult(Path("/update"), 1000, (*METRICS, ("train_s", 1.0)), COUNTS)


def job(name: str, epsilon: float = 3.0, unit: str = "record") -> Job:
    privacy = Privacy(epsilon=epsilon, unit=unit)
    return replace(JOB, id=name, dataset="d", rounds=2, epochs=1, batch=100, privacy=privacy)


async def rows() -> int:
    return TRAINED.samples


def spent(ledgers: PrivacyLedgers) -> float:
    return epsilon_of(ledgers.ledger("d").spent(), 1e-5)


async def run(ledgers: PrivacyLedgers, one: Job) -> None:
    for _ in range(one.rounds):
        await ledgers.reserve(one, rows)
        await ledgers.pay_for_update(one, TRAINED)
    await ledgers.pay_for_metrics(one, EvaluateReply(METRICS, COUNTS))


async def started(store: Store, *open_jobs: Job) -> PrivacyLedgers:
    ledgers = played_ledgers(DATASETS, store, open_jobs)
    await ledgers.load()
    return ledgers


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    opened = await Store.open(tmp_path / "site.db")
    yield opened
    await opened.close()


async def test_a_whole_job_spends_its_epsilon_and_a_restart_forgets_nothing(store: Store) -> None:
    await run(await started(store), first := job("a"))
    ledgers = await started(store, first)
    assert 2.99 < spent(ledgers) <= 3.0
    with pytest.raises(OverBudget, match="covers 2 updates"):
        await ledgers.pay_for_update(first, TRAINED)
    assert await ledgers.pay_for_metrics(first, EvaluateReply(METRICS, COUNTS)) == EvaluateReply(())
    assert 2.99 < spent(ledgers) <= 3.0


async def test_a_job_that_only_evaluates_gets_one_evaluation_for_its_epsilon(store: Store) -> None:
    one = replace(job("a"), rounds=1, evaluate_only=True)
    ledgers = await started(store, one)
    await ledgers.reserve(one, rows)
    assert (await ledgers.pay_for_update(one, TRAINED)).counts is not None
    assert spent(ledgers) == pytest.approx(3.0, abs=0.01)
    assert await ledgers.pay_for_metrics(one, EvaluateReply(METRICS, COUNTS)) == EvaluateReply(())
    assert not ledgers.ledger("d").may_lack(one)


async def test_only_noisy_counts_leave_with_an_update() -> None:
    ledgers = played_ledgers(DATASETS)
    one, other = [await ledgers.pay_for_update(job("a"), TRAINED) for _ in range(2)]
    assert [name for name, _ in one.metrics] == ["accuracy", "holdout"]
    assert len({one.counts.correct, other.counts.correct, (600,)}) == 3
    assert (one.counts.loss, len(one.counts.actual)) == (0, 1)
    enforced = await ledgers.pay_for_update(job("b", 1.0, "shard"), TRAINED)
    assert (enforced.metrics, enforced.counts) == ((), None)


@pytest.mark.parametrize("counted", [899, 450, 0])
async def test_a_held_out_row_that_is_not_counted_shows_in_nothing_exact(counted: int) -> None:
    counts, told = MetricCounts(counted, 1.0, 0.0, *[(counted, 0, 0)] * 3), set()
    ledgers = played_ledgers({"d": DatasetPart(Path("/d"))})
    for name in "abcdefgh":
        found = await ledgers.pay_for_metrics(job(name), EvaluateReply(METRICS, counts))
        assert ledgers.ledger("d").accounts[name].evaluations == 1
        told.add(dict(found.metrics).get("holdout", 0))
    assert len(told) > 2
    assert all(abs(one - counted) < 60 for one in told)


async def test_jobs_that_ask_at_once_cannot_reserve_the_same_budget(store: Store) -> None:
    jobs = [job(name, 4.0) for name in "abc"]
    ledgers = await started(store, *jobs)
    asked = (ledgers.reserve(one, rows) for one in jobs)
    answers = await asyncio.gather(*asked, return_exceptions=True)
    assert sorted(isinstance(one, OverBudget) for one in answers) == [False, True, True]
    holder, waiting = jobs[answers.index(None)], jobs[answers.index(None) - 1]
    with pytest.raises(OverBudget, match="its budget is 5"):
        await (await started(store, holder, waiting)).reserve(waiting, rows)
    await (await started(store, waiting)).reserve(waiting, rows)  # the holder is over


async def test_a_restored_site_gives_nothing_until_its_operator_confirms(store: Store) -> None:
    await run(await started(store), job("a"))
    under_way = job("b", 1.0)
    for truth in (3.5, 4.0):  # also a second time on one day
        await mark_restored(store, ME, 0.0)
        ledgers = await started(store, under_way)
        with pytest.raises(OverBudget, match="atoll dataset confirm"):
            await ledgers.reserve(job("c", 1.0), rows)
        with pytest.raises(UsageError, match="at least epsilon 3"):
            await ledgers.confirm("d", 2.0)
        await ledgers.confirm("d", truth)
        ledgers = await started(store, under_way)
        assert spent(ledgers) == pytest.approx(truth, abs=0.005)
        await ledgers.reserve(job("c", 1.0), rows)
        with pytest.raises(OverBudget, match="was under way"):
            await ledgers.reserve(under_way, rows)


async def test_a_job_that_arrives_only_after_the_confirmation_is_closed_too(store: Store) -> None:
    await mark_restored(store, ME, 0.0)
    await (await started(store)).confirm("d", 1.0)
    late, signed = job("late", 1.0), {"late": wall_s() - 60}
    for _ in range(2):
        ledgers = played_ledgers(DATASETS, store, [late], signed)
        await ledgers.load()
        with pytest.raises(OverBudget, match="was under way"):
            await ledgers.reserve(late, rows)
        assert not (await ledgers.pay_for_metrics(late, EvaluateReply(METRICS, COUNTS))).metrics
        await ledgers.reserve(job("new", 1.0), rows)
        signed.clear()  # pausing and resuming signs it anew


async def test_damage_and_a_copy_put_the_ledger_in_doubt(store: Store, tmp_path: Path) -> None:
    ledgers = await started(store)
    assert not ledgers.ledger("d").is_in_doubt
    ledgers._jobs.barred_because = "duplicate identity"
    assert ledgers.ledger("d").is_in_doubt
    await store.commit([Put("meta", {"key": f"{ACCOUNT_KEY}d a", "value": b"\xc1"})])
    assert (await started(store)).ledger("d").is_in_doubt
    (path := tmp_path / "damaged.db").write_bytes(b"no database" * 1000)
    damaged = await Store.open(path)
    await raise_boot_epoch(damaged, ME)
    assert (await started(damaged)).ledger("d").is_in_doubt
    await damaged.close()


async def test_old_accounts_are_merged_without_a_refund(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger_module, "ACCOUNTS_MAX", 3)
    ledgers, unmerged = await started(store), played_ledgers(DATASETS)
    for name in "abcde":
        await run(ledgers, job(name, 1.0, "shard"))
    monkeypatch.undo()
    for name in "abcde":
        await run(unmerged, job(name, 1.0, "shard"))
    ledgers = await started(store)
    accounts = ledgers.ledger("d").accounts
    assert (sorted(accounts), accounts[EARLIER].updates) == ([EARLIER, "d", "e"], 6)
    assert spent(ledgers) == pytest.approx(spent(unmerged))


async def test_a_plain_job_is_counted_and_never_passes_a_budget() -> None:
    plain, disk = replace(JOB, dataset="d"), PlayedStore()
    ledgers = played_ledgers({"d": DatasetPart(Path("/d"))}, disk)
    assert await ledgers.pay_for_update(plain, TRAINED) == TRAINED
    account = ledgers.ledger("d").accounts[plain.id]
    assert (account.protection, account.updates, account.is_exact) == ("none", 1, True)
    disk.is_full = True
    assert await ledgers.pay_for_update(plain, TRAINED) == TRAINED
    with pytest.raises(OverBudget, match="without noise"):
        await played_ledgers(DATASETS).pay_for_update(plain, TRAINED)


async def test_joining_again_does_not_renew_a_budget(store: Store) -> None:
    async def joined() -> PrivacyLedgers:
        datasets = {**DATASETS, "free": DatasetPart(Path("/free"))}
        ledgers = played_ledgers(datasets, store, has_joined_again=True)
        await ledgers.load()
        return ledgers

    ledgers = await joined()
    assert ledgers.unconfirmed() == ["d"]
    with pytest.raises(OverBudget, match="atoll dataset confirm"):
        await ledgers.reserve(job("a"), rows)
    await ledgers.reserve(replace(job("b"), dataset="free"), rows)
    await ledgers.confirm("d", 0.0)
    await run(await joined(), job("c"))

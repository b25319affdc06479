"""The ledgers in a real database: through restarts, restorations, damage and repeated rounds."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.daemon.core.ledger_interface import Pay
from agent.daemon.core.startup_state_loading import mark_restored, raise_boot_epoch
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.drivers.training.processes import TrainingResult
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.logic.budget import ledger as ledger_module
from agent.features.privacy.logic.budget.accountant import epsilon_of
from agent.features.privacy.logic.budget.ledger import EARLIER, OverBudget
from agent.features.privacy.logic.budget.plan import plan_for
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import UsageError
from agent.logic.federation.state.region import regional
from agent.logic.training.ledger_rows import ACCOUNT_KEY
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.logic.training.trainer_messages import AttemptFailed, EvaluateReply, Interrupted
from agent.wire.catalog_documents import Job, Privacy, Region
from agent.wire.mesh_calls import MetricCounts
from tests.unit.daemon.played_ledgers import PlayedStore, played_ledgers
from tests.unit.daemon.sites_for_outside import JOB

ME = bytes(32)
DATASETS = {"d": DatasetSection(Path("/d"), privacy=MinimumPrivacy(epsilon_total=5.0))}
COUNTS = MetricCounts(900, 400.0, 0.0, (300, 300, 300), (300, 300, 300), (200, 200, 200))
METRICS = (("accuracy", 2 / 3), ("loss", 0.4), ("dice", 0.123), ("holdout", 900.0))
TRAINED = TrainingResult(Path("/update"), 1000, (*METRICS, ("train_s", 1.0)), COUNTS)


def job(name: str, epsilon: float = 3.0, unit: str = "record") -> Job:
    privacy = Privacy(epsilon=epsilon, unit=unit)
    return replace(JOB, id=name, dataset="d", rounds=2, epochs=1, batch=100, privacy=privacy)


async def attempt(ledgers: PrivacyLedgers, one: Job, error: Exception | None = None) -> TrainingResult:
    async def train(pay: Pay) -> TrainingResult:
        if one.privacy.epsilon:
            await pay(plan_for(one, TRAINED.samples))
        if error is not None:
            raise error
        return TRAINED

    return await ledgers.paid_update(one, train)


async def evaluation(ledgers: PrivacyLedgers, one: Job, counts: MetricCounts | None = COUNTS) -> EvaluateReply:
    async def evaluate() -> EvaluateReply:
        return EvaluateReply(METRICS, counts)

    return await ledgers.paid_evaluation(one, evaluate)


def spent(ledgers: PrivacyLedgers) -> float:
    return epsilon_of(ledgers.ledger("d").spent(), 1e-5)


async def run(ledgers: PrivacyLedgers, one: Job) -> None:
    for _ in range(one.rounds):
        await attempt(ledgers, one)
    await evaluation(ledgers, one)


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
        await attempt(ledgers, first)
    assert await evaluation(ledgers, first) == EvaluateReply(())
    assert 2.99 < spent(ledgers) <= 3.0


@pytest.mark.parametrize("error", [AttemptFailed("the gate refuses it"), OSError("too large")])
async def test_a_failed_attempt_costs_as_much_as_an_update(error: Exception) -> None:
    failing, working = played_ledgers(DATASETS), played_ledgers(DATASETS)
    one = job("a", unit="shard")
    for _ in range(one.rounds):
        with pytest.raises(type(error)):
            await attempt(failing, one, error)
        await attempt(working, one)
        assert spent(failing) == spent(working)
    with pytest.raises(OverBudget, match="covers 2 updates"):
        await attempt(failing, one, error)
    assert getattr(error, "is_final", True)


async def test_an_interrupted_attempt_is_paid_for_and_its_repetition_is_not(store: Store) -> None:
    one, costs = job("a", unit="shard"), set()
    for _ in range(3):
        with pytest.raises(Interrupted):
            await attempt(await started(store), one, Interrupted())
        costs.add(spent(await started(store)))
    await attempt(ledgers := await started(store), one)
    assert costs == {spent(ledgers)} != {0}
    await attempt(ledgers, one)
    assert spent(ledgers) == pytest.approx(3.0, abs=0.01)


async def test_an_update_that_has_not_paid_does_not_leave() -> None:
    async def train(_: Pay) -> TrainingResult:
        return TRAINED

    with pytest.raises(OverBudget, match="no payment"):
        await played_ledgers(DATASETS).paid_update(job("a"), train)


async def test_an_evaluation_without_a_result_is_charged_and_beyond_the_budget_tells_no_error() -> None:
    async def failing() -> EvaluateReply:
        raise AttemptFailed("a row is odd")

    ledgers, one = played_ledgers(DATASETS), job("a")
    assert await evaluation(ledgers, one, counts=None) == EvaluateReply(())
    for _ in range(one.rounds):
        with pytest.raises(AttemptFailed, match="odd"):
            await ledgers.paid_evaluation(one, failing)
    assert ledgers.ledger("d").accounts["a"].evaluations == one.rounds + 1
    assert await ledgers.paid_evaluation(one, failing) == EvaluateReply(())


@pytest.mark.parametrize("unit", ["record", "shard", "site"])
async def test_a_region_pays_for_its_own_plan_whatever_the_whole_job_declares(unit: str) -> None:
    region, honest = Region("north", (ME,)), job("a", 1.0, unit)
    whole = replace(honest, regions=(region,), privacy=replace(honest.privacy, rounds=10_000))
    ledgers, without_regions = played_ledgers(DATASETS), played_ledgers(DATASETS)
    ledgers._jobs.whole_of = lambda _: whole
    await run(ledgers, replace(regional(whole, region), rounds=whole.rounds))
    await run(without_regions, honest)
    assert [*ledgers.ledger("d").accounts] == ["a"]
    assert spent(ledgers) == spent(without_regions)


async def test_a_job_that_only_evaluates_gets_one_evaluation_for_its_epsilon(store: Store) -> None:
    one = replace(job("a"), rounds=1, evaluate_only=True)
    ledgers = await started(store, one)
    assert (await attempt(ledgers, one)).counts is not None
    assert spent(ledgers) == pytest.approx(3.0, abs=0.01)
    assert await evaluation(ledgers, one) == EvaluateReply(())
    assert not ledgers.ledger("d").may_lack(one)


async def test_only_noisy_counts_leave_with_an_update() -> None:
    ledgers = played_ledgers(DATASETS)
    one, other = [await attempt(ledgers, job("a")) for _ in range(2)]
    assert [name for name, _ in one.metrics] == ["accuracy", "holdout"]
    assert len({one.counts.correct, other.counts.correct, (600,)}) == 3
    assert (one.counts.loss, len(one.counts.actual)) == (0, 1)
    enforced = await attempt(ledgers, job("b", 1.0, "shard"))
    assert (enforced.metrics, enforced.counts) == ((), None)


@pytest.mark.parametrize("counted", [899, 450, 0])
async def test_a_held_out_row_that_is_not_counted_shows_in_nothing_exact(counted: int) -> None:
    counts, told = MetricCounts(counted, 1.0, 0.0, *[(counted, 0, 0)] * 3), set()
    ledgers = played_ledgers({"d": DatasetSection(Path("/d"))})
    for name in "abcdefgh":
        found = await evaluation(ledgers, job(name), counts)
        assert ledgers.ledger("d").accounts[name].evaluations == 1
        told.add(dict(found.metrics).get("holdout", 0))
    assert len(told) > 2
    assert all(abs(moment - counted) < 60 for moment in told)


async def test_jobs_that_ask_at_once_cannot_reserve_the_same_budget(store: Store) -> None:
    jobs = [job(name, 4.0) for name in "abc"]
    ledgers = await started(store, *jobs)
    asked = (attempt(ledgers, spec) for spec in jobs)
    answers = await asyncio.gather(*asked, return_exceptions=True)
    assert sorted(isinstance(answer, OverBudget) for answer in answers) == [False, True, True]
    first = [isinstance(answer, OverBudget) for answer in answers].index(False)
    holder, waiting = jobs[first], jobs[first - 1]
    with pytest.raises(OverBudget, match="its budget is 5"):
        await attempt((await started(store, holder, waiting)), waiting)
    await attempt((await started(store, waiting)), waiting)  # the holder is over


async def test_a_restored_site_gives_nothing_until_its_operator_confirms(store: Store) -> None:
    await run(await started(store), job("a"))
    under_way = job("b", 1.0)
    for truth in (3.5, 4.0):  # also a second time on one day
        await mark_restored(store, ME, 0.0)
        ledgers = await started(store, under_way)
        with pytest.raises(OverBudget, match="atoll dataset confirm"):
            await attempt(ledgers, job("c", 1.0))
        with pytest.raises(UsageError, match="at least epsilon 3"):
            await ledgers.confirm("d", 2.0)
        await ledgers.confirm("d", truth)
        ledgers = await started(store, under_way)
        assert spent(ledgers) == pytest.approx(truth, abs=0.005)
        await attempt(ledgers, job("c", 0.1))
        with pytest.raises(OverBudget, match="was under way"):
            await attempt(ledgers, under_way)


async def test_a_job_that_arrives_only_after_the_confirmation_is_closed_too(store: Store) -> None:
    await mark_restored(store, ME, 0.0)
    await (await started(store)).confirm("d", 1.0)
    late, signed = job("late", 1.0), {"late": wall_s() - 60}
    for _ in range(2):
        ledgers = played_ledgers(DATASETS, store, [late], signed)
        await ledgers.load()
        with pytest.raises(OverBudget, match="was under way"):
            await attempt(ledgers, late)
        assert not (await evaluation(ledgers, late)).metrics
        await attempt(ledgers, job("new", 1.0))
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


async def test_old_accounts_are_merged_without_a_refund(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_a_round_in_which_other_sites_evaluate_a_shared_dataset_counts_no_evaluation() -> None:
    shared, ledgers = replace(JOB, dataset="shared:d", shared_data=bytes(32)), played_ledgers({})

    async def only_train(_pay: Pay) -> TrainingResult:
        return replace(TRAINED, metrics=(("train_s", 1.0),), counts=None)

    await attempt(ledgers, shared)
    await ledgers.paid_update(shared, only_train)
    account = ledgers.ledger(shared.dataset).accounts[shared.id]
    assert (account.updates, account.evaluations) == (2, 1)


async def test_a_plain_job_is_counted_and_never_passes_a_budget() -> None:
    plain, disk = replace(JOB, dataset="d"), PlayedStore()
    ledgers = played_ledgers({"d": DatasetSection(Path("/d"))}, disk)
    assert await attempt(ledgers, plain) == TRAINED
    account = ledgers.ledger("d").accounts[plain.id]
    assert (account.protection, account.updates, account.is_exact) == ("none", 1, True)
    disk.is_full = True
    assert await attempt(ledgers, plain) == TRAINED
    with pytest.raises(OverBudget, match="without noise"):
        await attempt(played_ledgers(DATASETS), plain)


async def test_joining_again_does_not_renew_a_budget(store: Store) -> None:
    async def joined() -> PrivacyLedgers:
        datasets = {**DATASETS, "free": DatasetSection(Path("/free"))}
        ledgers = played_ledgers(datasets, store, has_joined_again=True)
        await ledgers.load()
        return ledgers

    ledgers = await joined()
    assert ledgers.unconfirmed() == ["d"]
    with pytest.raises(OverBudget, match="atoll dataset confirm"):
        await attempt(ledgers, job("a"))
    await attempt(ledgers, replace(job("b"), dataset="free"))
    await ledgers.confirm("d", 0.0)
    await run(await joined(), job("c"))


async def test_a_site_with_a_restored_ledger_offers_no_further_cycle(store: Store) -> None:
    ledgers = played_ledgers(DATASETS, store, signed_s={"old": 1.0})
    await ledgers.load()
    assert not await ledgers.why_no_cycle(job("old"))
    ledgers._jobs.barred_because = "duplicate identity"
    assert "out of date" in await ledgers.why_no_cycle(job("old"))
    await ledgers.confirm("d", 0.0)
    assert "submit the job again" in await ledgers.why_no_cycle(job("old"))
    assert not await ledgers.why_no_cycle(job("new"))


async def test_another_name_for_the_same_file_does_not_renew_a_budget(store):
    await attempt(await started(store), job("a", unit="shard"))
    renamed = played_ledgers({"e": DATASETS["d"], "other": replace(DATASETS["d"], path=Path("/other"))}, store)
    await renamed.load()
    assert renamed.unconfirmed() == ["e"]
    assert renamed.predecessors("e") == [("dataset d", spent(renamed))]


async def test_an_open_question_and_an_inheritance_survive_a_restart(store):
    former = {"0123456789abcdef/d": ("kiel", 1.0)}
    await (await started(store)).note_predecessors("d", former)
    assert (await started(store)).unconfirmed() == ["d"]
    for _ in range(2):
        await (await started(store)).inherit("d", former)
    assert not (ledgers := await started(store)).unconfirmed()
    assert spent(ledgers) == pytest.approx(1.0, abs=0.01)


async def test_a_confirmed_total_cannot_be_lowered(store):
    await (await started(store)).confirm("d", 4.0)
    with pytest.raises(UsageError, match="at least epsilon 4"):
        await (await started(store)).confirm("d", 1.0)

"""Each class that the feature ``privacy`` replaces refuses the jobs that need it."""

from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.daemon.core.ledger_interface import Ledgers
from agent.daemon.core.sum_effects import SumEffects
from agent.drivers.training.private_round import PrivateRound
from agent.foundation.errors import UsageError
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.federation.rounds.aggregator_takeover import AggregatorClaim
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE, ProtectionMissing
from agent.wire.catalog_documents import Privacy
from agent.wire.mesh_calls import Declined
from agent.workers.aggregation.update_protection import UpdateProtection
from tests.unit.logic.site.sites_of_one_cluster import World, a_job

FILE = {"name": "j", "dataset": "d", "recipe": "mnist-2nn"}
each_protection = pytest.mark.parametrize(
    "privacy", [Privacy(secure_sum=True), Privacy(epsilon=3.0), Privacy(epsilon=3.0, unit="shard")]
)


def add_site(**settings):
    world = World()
    world.machines = ()
    return world.add(**settings).site


@pytest.mark.parametrize(
    "keys", [{"privacy": {"secure_sum": True}}, {"privacy": {"epsilon": 3}}, {"statistics": ["a"]}]
)
def test_a_job_file_is_refused(keys):
    with pytest.raises(UsageError, match="this program was built without"):
        parse_job_spec(FILE | keys)


@each_protection
def test_a_site_neither_trains_nor_aggregates(privacy):
    site = add_site()
    plain, context = a_job("j", site.me), site.job_context
    assert (context.refusal(plain), context.may_run(plain)) == ("", True)
    job = replace(plain, privacy=privacy)
    assert (context.refusal(job), context.permissions(job)) == (NO_PRIVACY_FEATURE, {"training"})
    claim = AggregatorClaim(JobEnv(job, site.me, Mock(), context), Mock(), Random(1), Mock())
    assert claim.nominated(0.0) == Declined(NO_PRIVACY_FEATURE)


@pytest.mark.parametrize(
    "floor", [MinimumPrivacy(secure_sum=True), MinimumPrivacy(epsilon_total=9.0), MinimumPrivacy(against_code=True)]
)
def test_a_floor_still_holds(floor):
    site = add_site(dataset_floors={"d": floor})
    assert "only to jobs with [privacy]" in site.job_context.refusal(a_job("j", site.me))


@each_protection
async def test_no_work_begins_and_nothing_is_stored(privacy):
    job, work, store = replace(a_job("j", bytes(32)), privacy=privacy), AsyncMock(), Mock()
    ledgers = Ledgers(store, Mock(), {}, Random(1), Mock())
    await ledgers.load()
    sums = SumEffects(Mock(), Mock(), Mock(), Mock())
    for step in (
        lambda: ledgers.paid_update(job, work),
        lambda: ledgers.paid_evaluation(job, work),
        lambda: sums.kept_update(Mock(), Mock(), None),
        lambda: sums.kept_metrics(Mock(), Mock()),
    ):
        with pytest.raises(ProtectionMissing):
            await step()
    assert not work.called
    assert not store.mock_calls
    with pytest.raises(ProtectionMissing):
        PrivateRound.make_plan(job, 100)
    with pytest.raises(ProtectionMissing):
        UpdateProtection().require(job)


@pytest.mark.parametrize("step", [Ledgers.paid_update, Ledgers.paid_evaluation])
async def test_nothing_leaves_a_dataset_that_has_got_a_budget_meanwhile(step):
    datasets = {}

    async def work(*_):
        datasets["d"] = DatasetSection(Path("/d"), privacy=MinimumPrivacy(epsilon_total=9.0))

    with pytest.raises(ProtectionMissing):
        await step(Ledgers(Mock(), Mock(), datasets, Random(1), Mock()), a_job("j", bytes(32)), work)

"""The effects of a secure sum, with real gates, aggregation processes and blobs, and no machine."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import Trainers, TrainingResult
from agent.features.privacy.daemon.secure_sum_effects import SecureSumEffects
from agent.features.privacy.drivers.sum_secrets import KEY_IS_GONE, UNUSED_MAX
from agent.features.privacy.logic.rounds.sum_contribution import terms_of
from agent.features.privacy.logic.secure_sums.envelopes import Envelope
from agent.features.privacy.logic.secure_sums.metric_rows import RoundKey
from agent.logic.federation.state import events
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Privacy
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import SumCohort, SumKey
from agent.workers.aggregation.parameter_files import Parameters, parse
from tests.unit.workers.stored_parameters import JOB, content

pytestmark = pytest.mark.process

SECURE = replace(JOB, privacy=Privacy(secure_sum=True), sites_min=3)
SITES = [bytes([number]) * 32 for number in range(5)]
SURVIVORS = (0, 1, 3, 4)


def parameters(seed: int, prefixes=("",)) -> bytes:
    rng = np.random.default_rng(seed)
    shapes = {"norm.running_var": (3, 1e9), "weight": (150_000, 1)}
    tensors = {
        prefix + name: (scale * rng.uniform(1, 2, size)).astype(np.float32)
        for prefix in prefixes
        for name, (size, scale) in shapes.items()
    }
    return content(Parameters("m", tensors))


class Rig:
    """One driver plays all sites, which differ in their keys."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.job = folder, SECURE
        self.trainers = Trainers(jobs_dir=folder / "jobs", kept_warm_s=60)
        self.blobs = BlobStore(folder / "blobs", reserve_bytes=0)
        self.sums = SecureSumEffects(self.trainers, self.blobs, self.blobs.verified_path, lambda *_: None)
        self.secure = folder / "jobs" / JOB.id / "secure"

    async def trained(self, site: int, prefixes=("",)) -> events.Trained:
        self.secure.parent.mkdir(parents=True, exist_ok=True)  # as a trainer would
        self.base = await self.blobs.put_bytes(parameters(9))
        (path := self.folder / "trained").write_bytes(parameters(site, prefixes))
        update = await self.trainers.gate.release(self.job, 1, path, self.blobs.path(self.base))
        metrics = ("dice", float(site)), ("holdout", 10.0), ("train_s", 1.0)
        result = TrainingResult(update, 100 + site, metrics, MetricCounts(10, site, 1.0))
        return await self.sums.kept_update(events.Train(self.job, 1, self.base), result, None)

    def cohort(self, keys: list[bytes]) -> SumCohort:
        each = (SumKey(SITES[at], key, 100 + at, bytes(64)) for at, key in enumerate(keys))
        return SumCohort(JOB.id, 1, self.base, 1, 3, tuple(each))

    async def do(self, kind, *arguments):
        return await self.sums.result(kind(7, self.job, *arguments))

    async def masked(self, prefixes=("",), dropouts_key=None):
        keys = []
        for site in range(len(SITES)):
            keys.append((await self.trained(site, prefixes)).key)
            for path in self.secure.glob("*.secret"):  # a real site has no others to push its key out
                shutil.move(path, path.with_suffix(".aside"))
        for path in self.secure.glob("*.aside"):
            shutil.move(path, path.with_suffix(".secret"))
        keys[2] = keys[2] if dropouts_key is None else dropouts_key
        cohort = self.cohort(keys)
        return cohort, [(await self.do(events.Mask, cohort, keys[at])).vector for at in SURVIVORS]

    async def tally(self, cohort, vectors, places=SURVIVORS):
        pairs = tuple((SITES[at], vector.envelope) for at, vector in zip(places, vectors, strict=True))
        return await self.do(events.AddEnvelopes, cohort, pairs)

    async def unmasked(self, cohort, vectors, holders) -> events.Unmasked:
        columns = zip(*(vector.parts for vector in vectors), strict=True)
        sums = [(await self.do(events.AddMasked, 1, parts)).digest for parts in columns]
        whole = (await self.do(events.JoinMasked, 1, tuple(sums))).digest if sums else None
        tally, survivors = ((await self.tally(cohort, vectors)).digest, tuple(SITES[at] for at in SURVIVORS))
        shares = []
        for at in holders:
            opened = await self.do(events.OpenShares, cohort, cohort.keys[at].key, survivors, tally)
            shares.append((SITES[at], opened.shares))
        return await self.do(events.Unmask, cohort, survivors, whole, tally, tuple(shares))

    def values(self, digest) -> np.ndarray:
        return parse(self.blobs.path(digest).read_bytes()).values


@pytest.fixture
async def rig(tmp_path):
    made = Rig(tmp_path)
    yield made
    await made.trainers.close()


async def test_the_result_is_that_of_a_plain_round_also_with_ranges_and_an_optimizer(rig):
    rig.job = replace(SECURE, ranges=3, outer="nesterov", correction="scaffold")
    prefixes = ("", "~control/")
    cohort, vectors = await rig.masked(prefixes)
    assert [len(vector.parts) for vector in vectors] == [3] * 4
    found = await rig.unmasked(cohort, vectors, (0, 1, 3, 4))
    assert await rig.unmasked(cohort, vectors, (1, 2, 3, 4)) == found  # 2 has dropped out
    plain = []
    for site in SURVIVORS:
        (path := rig.folder / f"plain-{site}").write_bytes(parameters(site, prefixes))
        plain.append(WeightedUpdate(path, 100 + site))
    assert not [*rig.secure.parent.glob("mean-*")]
    wanted = await rig.trainers.aggregation.aggregate(rig.job, 1, plain, rig.blobs.path(rig.base))
    for digest, path in ((found.parameters, wanted.parameters), (found.carried, wanted.carried)):
        np.testing.assert_allclose(rig.values(digest), parse(path.read_bytes()).values, 3e-7, 1e-6)
    assert dict(found.metrics) == {"dice": 2.0, "holdout": 40.0}
    assert (found.counts.rows, found.counts.loss) == (40, 8.0)


async def test_weights_keep_their_precision_beside_a_large_running_variance(rig):
    found = await rig.unmasked(*await rig.masked(), SURVIVORS)
    updates = [parse(parameters(site)).values.astype(float) for site in SURVIVORS]
    wanted = np.average(updates, 0, [100 + site for site in SURVIVORS])
    np.testing.assert_allclose(rig.values(found.parameters), wanted, 6e-8, 2e-8)


async def test_a_key_serves_one_cohort_and_one_set_of_survivors_with_the_same_bytes(rig):
    cohort, vectors = await rig.masked()
    key, tally = cohort.keys[0].key, (await rig.tally(cohort, vectors)).digest
    assert (await rig.do(events.Mask, cohort, key)).vector == vectors[0]
    other = await rig.do(events.Mask, replace(cohort, keys=cohort.keys[:4]), key)
    assert other.cause
    assert "change of its cohort" in other.reason
    survivors = tuple(SITES[at] for at in SURVIVORS)
    assert "not that of its survivors" in (await rig.do(events.OpenShares, cohort, key, tuple(SITES), tally)).reason
    assert (await rig.do(events.OpenShares, cohort, key, survivors, tally)).shares
    late = (await rig.do(events.Mask, cohort, cohort.keys[2].key)).vector
    with_late = (await rig.tally(cohort, [*vectors, late], (*SURVIVORS, 2))).digest
    second = await rig.do(events.OpenShares, cohort, key, tuple(SITES), with_late)
    assert "change of its survivors" in second.reason

    junk = await rig.blobs.put_bytes(b"junk")
    parts = (vectors[0].parts[0], junk, vectors[1].parts[0])
    assert (await rig.do(events.AddMasked, 1, parts)).culprits == (junk,)
    spoiled = [*vectors[:3], replace(vectors[3], envelope=junk)]
    assert (await rig.tally(cohort, spoiled)).culprits == (junk,)

    await rig.sums.forget(events.ForgetSecrets(rig.job, 0))
    assert [*rig.secure.iterdir()]
    await rig.sums.forget(events.ForgetSecrets(rig.job, 1))
    assert not [*rig.secure.iterdir()]
    gone = await rig.do(events.Mask, cohort, key)
    assert (gone.reason, gone.cause) == (KEY_IS_GONE, "site")


async def test_neither_the_machine_nor_the_blob_store_gets_an_update_or_its_metrics(rig):
    for _ in range(UNUSED_MAX + 2):
        trained = await rig.trained(0)
    assert (trained.metrics, trained.counts) == ((("train_s", 1.0),), None)
    assert rig.blobs.list() == [rig.base]
    assert len([*rig.secure.glob("*.update")]) == UNUSED_MAX
    assert {path.stat().st_mode & 0o077 for path in (rig.secure, *rig.secure.iterdir())} == {0}


async def test_a_key_names_the_terms_on_which_its_update_was_made(rig):
    key = SumKey(SITES[0], (await rig.trained(0)).key, 1, bytes(64))
    assert terms_of(replace(rig.job, is_paused=True)).are_those_of(key)
    assert not terms_of(replace(rig.job, epochs=rig.job.epochs + 1)).are_those_of(key)


async def test_metrics_are_summed_without_parameters(rig):
    rig.base, keys = bytes(32), []
    for site in range(3):
        plain = events.Evaluated(rig.base, (("dice", site), ("holdout", 1.0 + site), (f"at_{site // 2}", 1.0)))
        kept = await rig.sums.kept_metrics(events.Evaluate(rig.job, rig.base, round=1), plain)
        assert not kept.metrics
        keys.append(kept.key)
    cohort, sites = rig.cohort(keys), tuple(SITES[:3])
    vectors = [(await rig.do(events.Mask, cohort, key)).vector for key in keys]
    tally = (await rig.tally(cohort, vectors, range(3))).digest
    shares = [(await rig.do(events.OpenShares, cohort, key, sites, tally)).shares for key in keys]
    pairs = tuple(zip(sites, shares, strict=True))
    found = await rig.do(events.Unmask, cohort, sites, None, tally, pairs)
    assert found == events.Unmasked(7, None, metrics=(("dice", 8 / 6), ("holdout", 6.0)))
    assert "do not open" in (await rig.do(events.Unmask, cohort, sites, None, tally, pairs[1:])).reason


async def test_the_gate_refuses_a_change_beyond_the_job_s_range_before_there_is_a_key(rig):
    rig.job = replace(SECURE, privacy=Privacy(secure_sum=True, change_max=0.5))
    with pytest.raises(AttemptFailed) as error:
        await rig.trained(0)
    assert "tensor 'weight' has changed by more than 0.5" in error.value.summary
    assert not rig.secure.exists()


@pytest.mark.parametrize("key", [b"junk", pack(RoundKey(bytes(32)))], ids=["junk", "small order"])
async def test_a_site_with_an_unusable_key_is_only_a_dropout(rig, key):
    found = await rig.unmasked(*await rig.masked(dropouts_key=key), SURVIVORS)
    assert dict(found.metrics) == {"dice": 2.0, "holdout": 40.0}


async def test_shares_that_do_not_open_are_a_final_failure_that_names_their_site(rig):
    cohort, vectors = await rig.masked()
    good = unpack(Envelope, rig.blobs.path(vectors[1].envelope).read_bytes())
    bad = replace(good, shares=replace(good.shares, boxes=good.shares.boxes[::-1]))
    vectors[1] = replace(vectors[1], envelope=await rig.blobs.put_bytes(pack(bad)))
    tally, survivors = (await rig.tally(cohort, vectors)).digest, [SITES[at] for at in SURVIVORS]
    failed = await rig.do(events.OpenShares, cohort, cohort.keys[0].key, survivors, tally)
    assert failed.cause == "site"
    assert "do not open (from 01010101)" in failed.reason

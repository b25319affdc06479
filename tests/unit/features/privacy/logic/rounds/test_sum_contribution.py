"""What a site lets out in a job with secure sums, and what its aggregator takes; the simulator runs whole sums."""

from dataclasses import replace
from random import Random

import pytest

from agent.features.privacy.logic.protections import PrivacyProtections
from agent.features.privacy.logic.rounds.sum_contribution import terms_of
from agent.features.privacy.logic.secure_sums.agreement import SumMember
from agent.features.privacy.logic.secure_sums.metric_rows import RoundKey
from agent.foundation.ids import BOOT_EPOCH_JUMP, SiteId
from agent.logic.federation.job_state_machine import JobMachine, Restored
from agent.logic.federation.rounds.job_protections import SumLinks
from agent.logic.federation.rounds.update_collection import Cohort
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import (
    Called,
    Checked,
    Evaluate,
    Evaluated,
    JobEffect,
    Label,
    Mask,
    Masked,
    Persist,
    Trained,
    WorkFailed,
)
from agent.logic.federation.state.job_register_transitions import JobValue, blob_digest
from agent.logic.federation.state.sum_memory import OTHER_TERMS, OwnVector, StoredSums, SumMemory
from agent.logic.training.job_spec_fields import terms_digest
from agent.wire.catalog_documents import Privacy, Region
from agent.wire.mesh_calls import Call, Declined, MetricCounts, Notice, NoticeReply, Offer
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import MaskedVector, MaskRequest, SumKey, SumRefused
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    JOB,
    ME,
    Around,
    Bench,
    answered,
    asked,
    digest,
    job,
    new_outbox,
    of,
    value,
)

SECURE = job(privacy=Privacy(secure_sum=True), sites_min=3, committee=(ANNA,))
BASE, METRICS, COUNTS = digest("p0"), (("loss", 0.5), ("holdout", 9.0)), MetricCounts(9, 4.5)
VECTOR = MaskedVector(digest("envelope"), (digest("masked"),))


def key_of(site: SiteId) -> SumKey:
    signer = Around()
    signer.me = site
    vector = OwnVector(1, BASE, b"key of " + site, 7)
    return SumMember(site, signer, terms_of(SECURE), SumMemory(vector)).offer()


MASK = MaskRequest(JOB, terms_of(SECURE).cohort(1, BASE, map(key_of, (ME, ANNA, BERT))))


def following(held: JobValue) -> Bench:
    bench = Bench(SECURE, ANNA, BERT, restored=Restored(held))
    bench.around.held.add(BASE)
    bench.start().machine._adopt(held, 0.0)
    return bench


def trained(key: bytes = key_of(ME).key) -> tuple[Bench, list[JobEffect]]:
    bench = following(value())
    return bench, bench.step(Trained(1, BASE, digest("plain"), 7, METRICS, counts=COUNTS, key=key))


def call(bench: Bench, message: Call, sender: SiteId = ANNA) -> list[JobEffect]:
    return bench.step(Called(1, sender, message))


def test_a_site_offers_its_key_and_nothing_else() -> None:
    _, effects = trained()
    (ask,) = asked(effects, Offer)
    key = key_of(ME)
    assert ask.message == Offer(JOB, 1, 1, BASE, blob_digest(key.key), 7, (), key=key)
    assert digest("plain") not in {effect.digest for effect in of(effects, Label)}


def test_an_update_without_a_key_is_never_offered() -> None:
    _, effects = trained(key=b"")
    assert asked(effects, Offer) == []
    assert digest("plain") not in {effect.digest for effect in of(effects, Label)}


def test_a_site_masks_once_for_the_aggregator_after_its_pledge_is_written() -> None:
    bench, _ = trained()
    assert isinstance(answered(call(bench, MASK, BERT)), Declined)
    written, mask = call(bench, MASK)
    assert isinstance(written, Persist)
    assert isinstance(mask, Mask)
    bench.around.held |= {VECTOR.envelope, *VECTOR.parts}
    assert answered(bench.step(Masked(mask.token, VECTOR))) == VECTOR
    assert answered(call(bench, MASK)) == VECTOR


def test_a_site_whose_operator_has_withdrawn_the_data_does_not_mask() -> None:
    bench, _ = trained()
    bench.around.refuses = "the operator allows the data set to other jobs only"
    assert answered(call(bench, MASK)) == Declined(bench.around.refuses)


def test_only_a_failure_with_a_cause_is_final() -> None:
    bench, _ = trained()
    (first,) = of(call(bench, MASK), Mask)
    assert answered(bench.step(WorkFailed(first.token, "killed"))) == Declined("killed")
    (second,) = of(call(bench, MASK), Mask)
    lost = WorkFailed(second.token, "no key", cause="site")
    assert answered(bench.step(lost)) == SumRefused("no key")


def restarted(bench: Bench, boot_epoch: int) -> Bench:
    """The next process of a site that is barred from voting."""
    stored = unpack(StoredSums, bench.rows["meta"]["value"])
    after = Bench(SECURE, ANNA, BERT)
    after.around.held.add(BASE)
    restored = Restored(value(), barred_because="it was restored", sums=stored)
    after.machine = JobMachine(
        SECURE, ME, boot_epoch, new_outbox(), after.around, Random(1), 0.0, restored, protections=PrivacyProtections()
    )
    return after


def test_a_site_leaves_its_sum_after_each_loss_but_not_after_later_restarts() -> None:
    before, _ = trained()
    call(before, MASK)
    assert isinstance(answered(call(restarted(before, 2), MASK)), SumRefused)
    barred = Bench(SECURE, ANNA, BERT, restored=Restored(value(), barred_because="it was restored"))
    barred.start().step(Trained(1, BASE, digest("plain"), 7, METRICS, key=key_of(ME).key))
    call(barred, MASK)
    assert len(of(call(restarted(barred, 2), MASK), Mask)) == 1
    assert isinstance(answered(call(restarted(barred, 1 + BOOT_EPOCH_JUMP), MASK)), SumRefused)


def test_the_last_metrics_are_told_neither_directly_nor_by_the_check_of_the_export() -> None:
    notice = Notice(JOB, 1, 3, ANNA, evaluate=BASE)
    assert of(call(following(value(round=3)), notice), Evaluate) == []
    bench = following(value(round=3, state="exporting"))
    assert [effect.round for effect in of(call(bench, notice), Evaluate)] == [4]
    bench.step(Evaluated(BASE, METRICS, COUNTS, key=b"key"))
    reply = answered(call(bench, notice))
    assert replace(reply, key=None) == NoticeReply(participates=True)
    assert reply.key.key == b"key"
    check = replace(notice, model=digest("model"))
    call(bench, check)
    bench.step(Checked(digest("model"), "differs", "accuracy 0.61 instead of 0.93"))
    assert answered(call(bench, check)) == NoticeReply(True, "other metrics", verdict="differs")


KEYED = Offer(JOB, 1, 1, BASE, blob_digest(key_of(ANNA).key), 7, (), key=key_of(ANNA))
WITH_REGIONS = replace(SECURE, regions=(Region("north", (BERT,)),))


@pytest.mark.parametrize(
    ("the_job", "offer", "outcome"),
    [
        (SECURE, KEYED, "collected"),
        (SECURE, replace(KEYED, key=None), "elsewhere"),
        (SECURE, replace(KEYED, samples=8), "elsewhere"),
        (SECURE, replace(KEYED, key=replace(KEYED.key, signature=bytes(64))), "elsewhere"),
        (SECURE, replace(KEYED, key=key_of(BERT), update=blob_digest(key_of(BERT).key)), "elsewhere"),
        (WITH_REGIONS, replace(KEYED, key=None), "elsewhere"),
        (job(), KEYED, "elsewhere"),
    ],
    ids=["a key", "plain", "other weight", "unsigned", "another site's", "outside the regions", "plain job"],
)
def test_an_aggregator_takes_only_keys_that_every_site_will_accept(the_job, offer, outcome) -> None:
    env = JobEnv(the_job, ME, new_outbox(), Around(ANNA, BERT))
    cohort = collect_keys(env)
    cohort.open(0.0, 1)
    assert cohort.collect(ANNA, offer, value(aggregator=ME), 0.0, is_open=True).outcome == outcome


def test_an_aggregator_leaves_out_a_site_that_runs_the_job_on_other_terms() -> None:
    env, signer = JobEnv(SECURE, ME, new_outbox(), Around(ANNA, BERT)), Around()
    cohort = collect_keys(env)
    cohort.open(0.0, 1)
    for signer.me, its in ((ANNA, SECURE), (BERT, replace(SECURE, batch=SECURE.batch + 1))):
        vector = OwnVector(1, BASE, pack(RoundKey(bytes(32), terms=terms_digest(its))), 7)
        key = SumMember(signer.me, signer, terms_of(its), SumMemory(vector)).offer()
        offer = replace(KEYED, update=blob_digest(key.key), key=key)
        cohort.collect(signer.me, offer, value(aggregator=ME), 0.0, is_open=True)
    cohort.drop_unusable_keys()
    assert (cohort.status().fetched, cohort.entries[BERT].reason) == ((ANNA,), OTHER_TERMS)


def test_a_site_that_knows_no_contracts_is_in_the_same_sum() -> None:
    of_older_site = SumKey(ANNA, pack(RoundKey(bytes(32), terms=terms_digest(SECURE))), 7, b"")
    assert terms_of(replace(SECURE, contract="{}")).are_those_of(of_older_site)


def collect_keys(env: JobEnv) -> Cohort:
    sums = PrivacyProtections().make_sums(env, SumLinks(1, tuple, lambda _now: None, lambda: None))
    return Cohort(env, BlobPins(env, lambda: None), lambda _: None, sums)

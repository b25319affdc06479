"""Jobs with their own code at whole sites: the operator's decision begins and ends them."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.federation.rounds.aggregator_takeover import NOT_APPROVED, STILL_FETCHING, STILL_READING
from agent.logic.federation.state import events as job
from agent.logic.identity import reviews
from agent.logic.identity.document_signing import sign_document, sign_packed
from agent.logic.identity.reviews import ReviewKeys, review, reviewer
from agent.logic.site.site_events_and_effects import (
    BlobLoaded,
    BlobStored,
    CallReceived,
    CodeDecided,
    DrainRequested,
    Reconfigured,
    ReviewsChanged,
    RevocationsRestored,
    Submitted,
)
from agent.wire.catalog_documents import Rollout
from agent.wire.documents.kinds import BODIES
from agent.wire.mesh_calls import Push
from tests.unit.logic.site.sites_of_one_cluster import World, a_job, deployment, model, remembered

CODE = Digest(bytes(range(32)))
BUNDLE = CodeBundle("a.py", (SourceFile("a.py", b"class Model: ..."),)).packed()


@pytest.fixture
def world():
    world = World()
    site = world.add(code="approved")
    world.feed(site, BlobStored(CODE))
    world.submit(site, replace(a_job("j-1", site.site.me), recipe="code", code=CODE))
    world.feed(site, BlobLoaded(CODE, BUNDLE))
    world.run(5)
    return world


def of(site, kind):
    return [effect for effect in site.others if isinstance(effect, kind)]


def test_a_job_begins_when_its_code_is_approved_and_not_before(world):
    (site,) = world.nodes
    assert job.ReadBlob(CODE, is_start=True) in site.others
    assert any(note.startswith("job j-1 does not run here: the job's code") for note in site.noted)
    assert not of(site, job.Initialise)
    world.feed(site, CodeDecided(1, CODE, is_approved=True))
    assert site.resolved[1] == ("",)
    assert f"code {CODE.hex()} is approved by the operator" in site.noted
    assert site.persisted[-1].row["key"] == f"code_approved {CODE.hex()}"
    world.run(5)
    assert of(site, job.Initialise)


def test_a_site_says_whether_it_lacks_the_approval_or_the_code():
    world = World()
    site = world.add(code="approved")
    world.submit(site, replace(a_job("j-1", site.site.me), recipe="code", code=CODE))
    machine = site.site.site_jobs.find("j-1")
    assert machine.standing(world.now).cannot_aggregate == NOT_APPROVED
    for event, why in (
        (CodeDecided(1, CODE, is_approved=True), STILL_FETCHING),
        (BlobStored(CODE), STILL_READING),  # as after a restart
        (BlobLoaded(CODE, BUNDLE), ""),
    ):
        world.feed(site, event)
        assert machine.standing(world.now).cannot_aggregate == why


def test_a_cancelled_job_is_not_logged_as_refused_whenever_its_code_is_read(world):
    (site,) = world.nodes
    over = replace(a_job("j-2", site.site.me), recipe="code", code=CODE, is_cancelled=True)
    world.submit(site, over)
    world.feed(site, BlobLoaded(CODE, BUNDLE))
    assert not any(note.startswith("job j-2 does not run here") for note in site.noted)


def test_revoked_code_is_stopped_and_not_run_again(world):
    (site,) = world.nodes
    world.feed(site, CodeDecided(1, CODE, is_approved=True))
    world.run(5)
    world.feed(site, CodeDecided(2, CODE, is_approved=False))
    assert [release.job.id for release in of(site, job.ReleaseTrainer)] == ["j-1"]
    assert f"code {CODE.hex()} is revoked by the operator" in site.noted
    asked = len(of(site, job.Initialise))
    token = of(site, job.Initialise)[-1].token
    failed = job.WorkFailed(token, "its trainer was ended")
    for effect in site.site.site_jobs.step("j-1", failed, world.now):
        site.others.append(effect)
    world.run(10)
    assert len(of(site, job.Initialise)) == asked


def test_approved_code_of_a_model_serves_until_newer_code_is_approved_also_after_a_restart():
    world = World()
    site = world.add()
    former, newer = (
        replace(model(version), manifest=digest, is_code=True, published_ms=at)
        for version, digest, at in (("1", CODE, 1), ("2", Digest(bytes(32)), 2))
    )

    def read(site):
        for digest in (former.manifest, newer.manifest):
            world.feed(site, BlobStored(digest))
            world.feed(site, BlobLoaded(digest, BUNDLE))

    world.feed(site, CodeDecided(1, CODE, is_approved=True))
    world.submit(site, former, deployment("1"))
    read(site)
    assert site.stage("1") == "ready"
    world.submit(site, newer, deployment("2"))
    read(site)
    assert (site.stage("1"), site.stage("2")) == ("ready", "refused")
    again = world.add(stored=replace(remembered(site), approved_code={CODE: 1.0}), again=site)
    read(again)
    assert (again.stage("1"), again.stage("2")) == ("ready", "refused")
    world.feed(again, CodeDecided(2, newer.manifest, is_approved=True))
    world.run(2)
    assert (again.stage("1"), again.stage("2")) == ("", "ready")


def test_approved_code_of_a_restored_site_waits_for_the_witnesses():
    world = World()
    site = world.add()
    world.submit(site, replace(model("1"), manifest=CODE, is_code=True), deployment("1"))
    stored = replace(remembered(site), approved_code={CODE: 1.0}, awaits_witnesses=True)
    restored = world.add(stored=stored, again=site)
    world.feed(restored, BlobStored(CODE))
    world.feed(restored, BlobLoaded(CODE, BUNDLE))
    assert restored.stage("1") == "refused"
    world.feed(restored, RevocationsRestored())
    world.run(2)
    assert restored.stage("1") == "ready"


# --- reviewers -----------------------------------------------------------------------------------
ALICE, BOB, EVE = (Ed25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in b"abe")


def raw(key):
    return key.public_key().public_bytes_raw()


NAMED = {"reviewers": {raw(ALICE): "alice", raw(BOB): "bob"}, "reviews_needed": 2}


def signed(world, key, *, is_approved=True, of=None):
    """A review, newer than all before it; ``of``: the key whose review it claims to be."""
    body = review(CODE, raw(of or key), is_approved=is_approved)
    return sign_document(key, world.keys.document(body).stamp, body)


def give(world, site, *documents):
    """Submit documents at the site; returns why the first is refused."""
    world.feed(site, Submitted(1, documents))
    return site.resolved[1][0]


def relay(world, site, *documents):
    """The same from a member."""
    world.feed(site, CallReceived(0, site.site.me, Push((), documents)))


def may_run(site):
    return not site.site.code_permission.lacks_approval(CODE, "approved")


@pytest.fixture
def reviewed():
    """A site with a job whose code alice and bob have signed, and bob's document."""
    world = World()
    site = world.add(code="approved", **NAMED)
    people = {"alice": ALICE, "bob": BOB, "eve": EVE}
    world.submit(site, *(reviewer(name, raw(key)) for name, key in people.items()))
    world.feed(site, BlobStored(CODE))
    world.submit(site, replace(a_job("j-1", site.site.me), recipe="code", code=CODE))
    world.feed(site, BlobLoaded(CODE, BUNDLE))
    for key in (ALICE, ALICE, EVE, world.keys.admin):  # the site names neither of the last two
        assert give(world, site, signed(world, key)) == ""
    world.run(5)
    assert not of(site, job.Initialise)
    give(world, site, second := signed(world, BOB))
    world.run(5)
    return world, site, second


def test_a_job_begins_when_enough_of_the_site_s_reviewers_have_signed(reviewed):
    _, site, _ = reviewed
    assert of(site, job.Initialise)
    assert of(site, ReviewsChanged)
    assert f"code {CODE.hex()} is signed by the reviewers alice, bob" in site.noted


def test_a_withdrawal_stops_the_code_and_the_signature_cannot_be_replayed(reviewed):
    world, site, approval = reviewed
    give(world, site, signed(world, BOB, is_approved=False))
    assert [effect.job.id for effect in of(site, job.ReleaseTrainer)] == ["j-1"]
    relay(world, site, approval)
    assert not may_run(site)
    again = world.add(stored=remembered(site), again=site, code="approved", **NAMED)
    relay(world, again, approval)
    assert not may_run(again)
    give(world, again, signed(world, BOB))
    assert may_run(again)


def test_a_withdrawal_outlives_the_reviewer_s_place_in_the_catalog(reviewed):
    """As when the admin who added the reviewers is removed, and another adds them again."""
    world, site, approval = reviewed
    give(world, site, signed(world, BOB, is_approved=False))
    site.persisted = [write for write in site.persisted if write.row.get("kind") != "reviewer"]
    again = world.add(stored=remembered(site), again=site, code="approved", **NAMED)
    world.submit(again, reviewer("alice", raw(ALICE)), reviewer("bob", raw(BOB)))
    relay(world, again, approval, signed(world, ALICE))
    assert not may_run(again)


def test_the_operator_s_refusal_wins_over_all_signatures(reviewed):
    world, site, _ = reviewed
    world.feed(site, CodeDecided(2, CODE, is_approved=False))
    give(world, site, signed(world, BOB))
    assert of(site, job.ReleaseTrainer)
    assert not may_run(site)
    stored = remembered(site)
    again = world.add(stored=stored, again=site, **NAMED)
    assert may_run(again)
    stored = replace(stored, refused_code=frozenset({CODE}))
    assert not may_run(world.add(stored=stored, again=again, **NAMED))


def test_a_removed_reviewer_counts_no_more_and_can_still_withdraw(reviewed):
    world, site, _ = reviewed
    bob = reviewer("bob", raw(BOB))
    world.submit(site, replace(bob, is_active=False))
    assert of(site, job.ReleaseTrainer)
    assert "may no longer review" in give(world, site, signed(world, BOB))
    assert give(world, site, signed(world, BOB, is_approved=False)) == ""
    world.submit(site, bob)
    assert not may_run(site)


def test_a_removed_reviewer_keeps_only_the_signatures_that_the_removal_names(reviewed):
    world, site, _ = reviewed
    bob = replace(reviewer("bob", raw(BOB)), is_active=False)
    world.submit(site, replace(bob, kept=(CODE,)))
    site = world.add(stored=remembered(site), again=site, **NAMED)
    assert may_run(site)
    world.submit(site, replace(bob, kept=(Digest(bytes(32)),)))
    assert not may_run(site)


def test_nobody_signs_for_a_reviewer_and_a_reviewer_signs_nothing_else(reviewed):
    world, site, approval = reviewed
    admin = world.keys.admin
    give(world, site, signed(world, BOB, is_approved=False))
    for key in (admin, EVE):
        assert "not signed by its reviewer" in give(world, site, signed(world, key, of=BOB))
    stamp = signed(world, admin).stamp
    long_tag = b"\x92\xcc" + approval.body[1:]  # the same tag, written in two bytes
    assert "not signed by its reviewer" in give(world, site, sign_packed(admin, stamp, long_tag))
    in_bob_s_place = replace(BODIES.unpack(approval.body), key=raw(EVE))
    document = sign_packed(EVE, stamp, BODIES.pack(in_bob_s_place))
    assert "does not belong to its key" in give(world, site, document)
    stranger = Ed25519PrivateKey.from_private_bytes(b"s" * 32)
    assert "neither a reviewer nor an admin" in give(world, site, signed(world, stranger))
    world.submit(site, reviewer("bob", raw(stranger)))  # the site goes by keys, not by names
    assert give(world, site, signed(world, stranger)) == ""
    assert not may_run(site)
    for body in (deployment(), reviewer("eve", raw(EVE))):
        assert "is not an admin" in give(world, site, sign_document(ALICE, stamp, body))


def test_a_site_that_joins_later_gets_the_signatures(reviewed):
    world, site, _ = reviewed
    late, plain = world.add(**NAMED), world.add()
    for other in (late, plain):
        world.meet(other, site)
    world.run(20)
    assert may_run(late)
    assert plain.site.catalog.digest8 == site.site.catalog.digest8
    assert not may_run(plain)


def test_a_removed_admin_is_no_reviewer_either():
    alice = reviewer("alice", raw(ALICE))
    author = bytes.fromhex(alice.name)
    assert ReviewKeys({author}, (), ()).counting().keys() == {author}
    assert ReviewKeys((), {author}, [alice]).counting() == {}


def test_a_reload_counts_the_signatures_again(reviewed):
    world, site, _ = reviewed
    before = site.site.settings
    world.feed(site, Reconfigured(replace(before, reviewers={raw(ALICE): "alice"})))
    assert not may_run(site)
    assert {effect.is_paused for effect in of(site, job.ReleaseTrainer)} == {True}, "its files stay"
    world.feed(site, Reconfigured(before))
    assert may_run(site)


def test_a_further_signature_does_not_end_the_trainer_of_a_draining_site(reviewed):
    world, site, _ = reviewed
    world.feed(site, DrainRequested(is_draining=True))
    reviewers = NAMED["reviewers"] | {raw(EVE): "eve"}
    world.feed(site, Reconfigured(replace(site.site.settings, reviewers=reviewers)))
    assert len(site.site.code_permission.reviewed[CODE]) == 3
    assert not of(site, job.ReleaseTrainer)


def test_one_key_cannot_fill_the_catalog(reviewed, monkeypatch):
    world, site, _ = reviewed
    monkeypatch.setattr(reviews, "REVIEWS_MAX", 1)
    for is_approved, said in ((False, "no signature on that code"), (True, "which is the limit")):
        body = review(Digest(bytes(32)), raw(BOB), is_approved=is_approved)
        assert said in give(world, site, sign_document(BOB, signed(world, BOB).stamp, body))
    assert give(world, site, signed(world, BOB, is_approved=False)) == ""


def test_the_code_of_a_model_may_be_judged_on_a_data_set_while_it_is_signed(reviewed):
    world, site, _ = reviewed
    world.feed(site, Reconfigured(replace(site.site.settings, code_of_models="signers")))
    terms = Rollout(accuracy_min=0.5, holdout="d", target="y")
    version = replace(model(), manifest=CODE, is_code=True)
    world.submit(site, version, replace(deployment(), rollout=terms))
    world.feed(site, BlobLoaded(CODE, BUNDLE))
    world.run(2)
    assert site.loaded[-1].judged.is_approved
    key = site.loaded[-1].key
    site.site.site_models.items[key].stage = "loading"  # this world's workers load at once
    assert give(world, site, signed(world, BOB, is_approved=False)) == ""
    world.run(2)
    assert not site.loaded[-1].judged.is_approved, "the measurement has begun anew, without rows"


@pytest.mark.parametrize(
    "rule", [{"dataset_code": {"d": "none"}}, {"datasets": {"d": ()}}, {"dataset_labels": {"d": ("DE",)}}]
)
def test_signatures_override_no_other_rule_of_the_site(reviewed, rule):
    world, site, _ = reviewed
    signed_job = site.site.site_jobs.find("j-1").job
    assert site.site.permissions(signed_job) >= {"code", "data"}
    world.feed(site, Reconfigured(replace(site.site.settings, **rule)))
    assert not site.site.permissions(signed_job) >= {"code", "data"}

"""A publisher's documents at running sites: what they refuse, and that their catalogs agree."""

from dataclasses import replace
from itertools import permutations

import pytest

from agent.daemon.trust import removed_key_checks
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.publishers import claim, holder_of
from agent.logic.identity.submitters import own_job_id
from agent.logic.site import publisher_submissions
from agent.logic.site.gateway_view import known_models
from agent.logic.site.mesh.removed_keys import TAKEOVER_S
from agent.logic.site.mesh.state_sync import DOCUMENTS_PER_MESSAGE_MAX
from agent.logic.site.restored_state import StoredState
from agent.logic.site.site_events_and_effects import Submitted
from agent.wire.catalog_documents import Key, ModelVersion, Policy, Stamp
from agent.wire.documents.applied_file import AppliedEntry, AppliedFile, key_hash
from agent.wire.documents.fallback import Fallback
from agent.wire.documents.kinds import key_of
from agent.wire.mesh_calls import SyncReply
from tests.unit.logic.identity.publisher_keys import INVITATION, OTHER, TEAM, author, fraud, public
from tests.unit.logic.site.sites_of_one_cluster import NOW, OFFSET_S, World, a_job, deployment, model, remembered

START_S = int(NOW.timestamp())
PUBLISHER = fraud(sites=("site-1",), may_submit_jobs=True)
INVITED = fraud(INVITATION, claim_by_s=START_S + 60)
VERSION = model(name="fraud-a")
DEPLOYMENT = deployment(name="fraud-a", sites=("site-1",))
JOB = a_job(own_job_id("train-00000001", author(TEAM)))


class Cluster:
    def __init__(self, publisher=PUBLISHER):
        self.world = World()
        self.hub, self.shop = self.world.fleet("DE", "DE")
        self.as_admin(publisher)

    def as_admin(self, *bodies):
        assert self.sign(*bodies, key=self.world.keys.admin) == ""

    def sign(self, *bodies, key=TEAM, at=None, ago_s=0):
        """Submit documents; returns why they were refused."""
        self.world.now += 0.01
        stamp = Stamp(int((self.world.now + OFFSET_S - ago_s) * 1000), 0)
        node = at or self.hub
        self.world.feed(node, Submitted(1, tuple(sign_document(key, stamp, body) for body in bodies)))
        return "".join(set(node.resolved[1]))


def bodies(node):
    return {entry.body for entry in node.site.catalog}


@pytest.fixture
def cluster():
    return Cluster()


@pytest.mark.parametrize(
    "body",
    [
        DEPLOYMENT,
        replace(DEPLOYMENT, is_active=False),
        replace(VERSION, is_retired=True),
        Fallback("fallback", "fraud-a", "fraud-a", "fraud-b"),
        replace(JOB, publish="fraud-a", deploy_sites=("site-1",)),
    ],
)
def test_a_model_that_is_served_at_further_sites_cannot_be_changed(cluster, body):
    wide = deployment(name="fraud-a", sites=("site-1", "site-2"))
    cluster.as_admin(VERSION, wide)
    assert "which is deployed at site-2" in cluster.sign(body)
    cluster.as_admin(replace(wide, is_active=False))
    assert cluster.sign(body) == ""


def test_a_model_that_a_job_serves_everywhere_cannot_be_deployed(cluster):
    cluster.as_admin(replace(a_job("train-00000002"), publish="fraud-a"))
    assert "deployed at every site" in cluster.sign(VERSION, DEPLOYMENT)


def test_a_residency_can_be_narrowed_but_not_lifted(cluster):
    cluster.as_admin(replace(VERSION, residency=("DE", "FR")), DEPLOYMENT)
    for body in (VERSION, model("2", "fraud-a"), model("2", "fraud-a", ("DE", "US")), replace(VERSION, name="fraud-b")):
        assert "lift a residency" in cluster.sign(body)
    assert "lift a residency" in cluster.sign(replace(JOB, publish="fraud-a", deploy_sites=("site-1",)))
    assert cluster.sign(model("2", "fraud-a", ("DE",))) == ""


def test_the_files_of_others_need_a_permission_and_keep_their_residency(cluster):
    ads = model(name="ads", residency=("DE",))
    cluster.as_admin(ads, replace(a_job("ads-00000001"), start=bytes(32)))
    copy = replace(ads, name="fraud-a")
    for body in (
        copy,
        replace(VERSION, weights=ads.manifest),
        replace(JOB, base=ads.manifest),
        replace(JOB, wheels=ads.manifest),
        replace(VERSION, is_code=True, weights=ads.manifest),
    ):
        assert "use a file of ads:1" in cluster.sign(body)
    assert "use a file of job ads-00000001" in cluster.sign(replace(VERSION, manifest=bytes(32)))
    cluster.as_admin(replace(PUBLISHER, uses=("ads",)))
    assert "lift a residency" in cluster.sign(replace(copy, residency=()))
    assert cluster.sign(copy) == ""


def test_models_of_two_teams_may_have_a_graph_or_packages_in_common(cluster):
    tuned, code = (
        replace(model(name="ads"), weights=b"a" * 32),
        replace(model("2", "ads"), is_code=True, weights=b"p" * 32),
    )
    cluster.as_admin(tuned, code)
    assert cluster.sign(replace(tuned, name="fraud-a", weights=b"f" * 32)) == ""
    assert cluster.sign(replace(model("2", "fraud-a"), is_code=True, weights=code.weights)) == ""


def test_a_files_record_holds_only_the_publishers_entries(cluster):
    def record(body):
        return AppliedFile("file", "fraud", "a.toml", (AppliedEntry(key_hash(key_of(body)), bytes(8)),))

    policy = Policy("policy", "german", ("DE",))
    cluster.as_admin(policy, VERSION)
    assert "has policy german" in cluster.sign(record(policy))
    assert cluster.sign(record(VERSION)) == ""
    cluster.as_admin(record(policy))
    assert "has policy german" in cluster.sign(record(VERSION))


def test_one_key_cannot_fill_the_catalog(cluster, monkeypatch):
    monkeypatch.setattr(publisher_submissions, "IN_USE_MAX", 2)
    monkeypatch.setattr(publisher_submissions, "SIGNED_MAX", 3)
    first, second, third, fourth = (model(number, "fraud-a") for number in "1234")
    assert "too many versions" in cluster.sign(first, second, third)
    assert cluster.sign(first, second) == ""
    assert cluster.sign(third, replace(first, is_retired=True)) == ""
    assert "too many resources" in cluster.sign(fourth, replace(second, is_retired=True))
    assert cluster.sign(replace(second, is_retired=True)) == ""


def test_stamps_far_from_the_sites_time_are_refused(cluster):
    assert "too long ago" in cluster.sign(VERSION, ago_s=3600)
    assert "in the future" in cluster.sign(VERSION, ago_s=-3600)


def test_an_expired_key_submits_nothing_and_its_models_reach_new_and_restarted_sites():
    cluster = Cluster(replace(PUBLISHER, expires_at_s=START_S + 10))
    assert cluster.sign(VERSION, DEPLOYMENT) == ""
    cluster.world.run(20)
    assert "expired" in cluster.sign(model("2", "fraud-a"), ago_s=15)
    late = cluster.world.add()
    cluster.world.meet(late, cluster.hub)
    cluster.world.run(10)
    restarted = cluster.world.add(stored=remembered(cluster.hub), again=cluster.hub)
    assert bodies(late) == bodies(restarted) >= {VERSION, DEPLOYMENT}


def test_an_invitation_works_once_in_time_and_with_a_new_key():
    cluster = Cluster(INVITED)
    admin_key = public(cluster.world.keys.admin)
    assert "knows this key" in cluster.sign(claim(public(INVITATION), admin_key), key=INVITATION)
    assert cluster.sign(claim(public(INVITATION), public(TEAM)), key=INVITATION) == ""
    assert "used already" in cluster.sign(claim(public(INVITATION), public(OTHER)), key=INVITATION, ago_s=30)
    assert cluster.sign(VERSION) == ""

    late = Cluster(INVITED)
    late.world.run(70)
    assert "expired" in late.sign(claim(public(INVITATION), public(TEAM)), key=INVITATION, ago_s=30)


def test_the_first_of_two_claims_at_disconnected_sites_wins():
    cluster = Cluster(INVITED)
    cluster.world.run(5)
    for key, node, other in ((TEAM, cluster.hub, cluster.shop), (OTHER, cluster.shop, cluster.hub)):
        cluster.world.down = {other.site.me}
        assert cluster.sign(claim(public(INVITATION), public(key)), key=INVITATION, at=node) == ""
        assert cluster.sign(model(author(key).hex()[:8], "fraud-a"), key=key, at=node) == ""
    cluster.world.down = set()
    cluster.world.run(6 * TAKEOVER_S)
    assert bodies(cluster.hub) == bodies(cluster.shop)
    assert holder_of(author(OTHER), cluster.shop.site.catalog, 0) is None
    assert [version.version for version in cluster.shop.site.catalog.of_kind(ModelVersion)] == [author(TEAM).hex()[:8]]


def test_documents_count_in_any_order_of_a_message_or_the_database():
    world, stamp = World(), Stamp(START_S * 1000, 0)
    accepted = claim(public(INVITATION), public(TEAM))
    signed = (
        world.keys.document(INVITED),
        sign_document(INVITATION, stamp, accepted),
        sign_document(TEAM, stamp, VERSION),
    )
    for documents in permutations(signed):
        synced = world.add()
        synced.site.state_sync.merge(documents, START_S)
        restarted = world.add(stored=StoredState(documents=documents))
        assert bodies(synced) == bodies(restarted) == {INVITED, accepted, VERSION}


def test_a_new_site_gets_many_documents_although_their_publisher_was_extended_after_them(cluster):
    assert cluster.sign(*(model(str(number), "fraud-a") for number in range(2 * DOCUMENTS_PER_MESSAGE_MAX))) == ""
    cluster.as_admin(replace(PUBLISHER, expires_at_s=START_S + 1000))
    late = cluster.world.add()
    cluster.world.meet(late, cluster.hub)
    cluster.world.run(10)
    assert bodies(late) == bodies(cluster.hub)


def test_a_site_that_cannot_check_them_is_sent_no_documents_and_no_further_page(cluster):
    assert cluster.sign(*(model(str(number), "fraud-a") for number in range(2 * DOCUMENTS_PER_MESSAGE_MAX))) == ""
    wanting = SyncReply((), (), (), (), wanted_prints=cluster.hub.site.catalog.prints())
    push, is_all = cluster.hub.site.state_sync.push(wanting, to=None)
    assert push.documents == (cluster.hub.site.catalog.get(key_of(PUBLISHER)).document,)
    assert is_all


@pytest.mark.parametrize("change", [{"models": ("fraud-b",)}, {"is_active": False}])
def test_what_a_change_of_the_key_has_missed_is_reported_and_leaves_all_catalogs(cluster, change):
    cluster.world.run(5)
    cluster.world.down = {cluster.hub.site.me}
    assert cluster.sign(VERSION, at=cluster.shop) == ""
    cluster.world.down = {cluster.shop.site.me}
    cluster.as_admin(replace(PUBLISHER, **change))
    cluster.world.down = set()
    cluster.world.run(6 * TAKEOVER_S)
    assert bodies(cluster.hub) == bodies(cluster.shop) == {replace(PUBLISHER, **change)}
    restarted = cluster.world.add(stored=remembered(cluster.shop), again=cluster.shop)
    for node in (cluster.shop, restarted):
        assert "model fraud-a:1" in removed_key_checks.checks(node.site)[0].evidence


def test_the_gateway_learns_which_models_a_publishers_code_may_call(cluster):
    cluster.as_admin(replace(PUBLISHER, uses=("public",)), replace(model(name="fraud-b"), is_code=True))
    assert cluster.sign(replace(VERSION, is_code=True)) == ""
    assert cluster.hub.site.catalog.get(Key("model", "fraud-a:1")).body.is_publishers_code
    assert [known.may_call for known in known_models(cluster.hub.site)] == [("fraud-*", "public"), ()]


@pytest.mark.parametrize(
    ("change", "may_call"), [({"is_active": False}, ("fraud-*",)), ({"models": ("risk-*",)}, ("fraud-a",))]
)
def test_code_that_an_admin_has_taken_over_may_not_call_every_model(cluster, change, may_call):
    cluster.as_admin(replace(PUBLISHER, **change), replace(VERSION, is_code=True, is_publishers_code=True))
    assert [known.may_call for known in known_models(cluster.hub.site)] == [may_call]

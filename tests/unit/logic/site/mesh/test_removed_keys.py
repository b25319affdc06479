"""The documents of a removed key at running, restarted and new sites."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.daemon.trust import removed_key_checks
from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.submitters import own_job_id
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import AddAdmin, RemoveAdmin
from agent.logic.identity.trust_log_signing import sign_entry, sign_revocation
from agent.logic.site.gateway_view import policies
from agent.logic.site.mesh.removed_keys import TAKEOVER_S
from agent.logic.site.mesh.state_sync import DOCUMENTS_PER_MESSAGE_MAX
from agent.logic.site.site_events_and_effects import CallReceived, Submitted, TrustSubmitted
from agent.wire.catalog_documents import Job, ModelVersion, Policy, Scope, Stamp, Submitter
from agent.wire.mesh_calls import Push
from tests.unit.logic.site.sites_of_one_cluster import NOW, World, a_job, model, remembered

BOB, ANNA = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))
TOKEN = Scope("scope", "kiosk", (bytes(32),), ("read",))
GERMAN = Policy("policy", "german", ("DE",))
START_MS = int(NOW.timestamp() * 1000)


class Cluster:
    """Two sites, and a second admin."""

    def __init__(self):
        self.world = World()
        self.hub, self.shop = self.world.fleet("DE", "DE")
        self.by_root(AddAdmin(BOB.public_key().public_bytes_raw()))
        self.world.run(5)

    def by_root(self, action):
        entry = sign_entry(self.hub.site.trust, action, self.world.keys.root.private_key, NOW)
        self.world.feed(self.hub, TrustSubmitted(1, (entry,)))
        assert self.hub.resolved[1] == ("",)

    def remove_bob(self, *, is_taken_over=True):
        self.by_root(RemoveAdmin(key_id(BOB.public_key()), is_taken_over))

    def sign(self, node, key, at, *bodies):
        documents = tuple(sign_document(key, Stamp(START_MS + at, 0), body) for body in bodies)
        self.world.feed(node, Submitted(2, documents))
        return set(node.resolved[2])

    def alone(self, node):
        self.world.down = {other.site.me for other in self.world.nodes if other is not node}

    def together(self):
        self.world.down = set()
        self.world.run(4 * TAKEOVER_S)

    def restart(self, node):
        trust = node.site.trust
        self.world.keys.trust = lambda: TrustLog.restore(trust.cluster, enumerate(trust.entries(), 1))
        again = self.world.add(stored=remembered(node), again=node)
        again.persisted[:0] = node.persisted
        return again


@pytest.fixture
def cluster():
    return Cluster()


def doctor(node):
    return {finding.name: finding.evidence for finding in removed_key_checks.checks(node.site)}


def test_a_removed_key_adds_nothing_by_backdating(cluster):
    cluster.remove_bob()
    assert cluster.sign(cluster.hub, BOB, -60_000, GERMAN) != {""}
    backdated = sign_document(BOB, Stamp(START_MS - 60_000, 0), TOKEN)
    cluster.world.feed(cluster.hub, CallReceived(0, cluster.shop.site.me, Push((), (backdated,))))
    assert len(cluster.hub.site.catalog) == 0
    assert not doctor(cluster.hub)


def test_what_a_thief_signs_at_a_site_that_has_not_heard_of_the_removal_ends_there(cluster):
    cluster.sign(cluster.hub, cluster.world.keys.admin, 1, GERMAN)
    cluster.world.run(5)
    cluster.alone(cluster.hub)
    cluster.remove_bob()
    cluster.alone(cluster.shop)
    anna = Submitter("submitter", "anna", ANNA.public_key().public_bytes_raw())
    job = a_job(own_job_id("j-1", key_id(ANNA.public_key())), cluster.shop.site.me)
    looser = replace(GERMAN, answer_in=("DE", "US"))
    assert cluster.sign(cluster.shop, BOB, 2, TOKEN, model(), looser, anna) == {""}
    assert cluster.sign(cluster.shop, ANNA, 3, job) == {""}
    cluster.together()
    assert cluster.shop.site.site_jobs.machines[job.id].job.is_paused
    for node in (cluster.hub, cluster.shop, cluster.restart(cluster.shop)):
        assert [entry.body for entry in node.site.catalog] == [GERMAN]
        assert GERMAN in policies(node.site)
        assert len({policy.name for policy in policies(node.site)}) == len(policies(node.site))
    lost = doctor(node)["lost documents"]
    assert f"job {job.id}, model m:1, submitter anna, token kiosk:" in lost


@pytest.mark.parametrize("change", [{"is_active": False}, {"tokens": (b"n" * 32,)}], ids=["revoked", "replaced"])
def test_a_token_that_a_removed_admin_ended_does_not_return_with_a_site(cluster, change):
    cluster.sign(cluster.hub, cluster.world.keys.admin, 1, TOKEN)
    cluster.world.run(5)
    cluster.alone(cluster.hub)
    cluster.sign(cluster.hub, BOB, 2, replace(TOKEN, **change), GERMAN)
    cluster.remove_bob(is_taken_over=False)
    assert "policy german, token kiosk" in doctor(cluster.hub)["documents of removed keys"]
    for _ in range(2):  # the second start finds the old token's document in the database
        cluster.hub = cluster.restart(cluster.hub)
        cluster.together()
        assert [scope.is_active for scope in cluster.hub.site.catalog.of_kind(Scope)] == [False]
        assert [policy.answer_in for policy in policies(cluster.hub.site)] == [("DE",)]
        assert "token kiosk" in " ".join(doctor(cluster.hub).values())
    assert cluster.hub.site.catalog.digest8 == cluster.shop.site.catalog.digest8
    cluster.sign(cluster.hub, cluster.world.keys.admin, 3, TOKEN, replace(GERMAN, is_active=False))
    for node in (cluster.hub, cluster.restart(cluster.hub)):
        assert node.site.catalog.of_kind(Scope) == [TOKEN]
        assert not policies(node.site)
        assert not doctor(node)


def test_doctor_names_a_token_that_came_back_under_an_earlier_release(cluster):
    cluster.sign(cluster.hub, cluster.world.keys.admin, 1, TOKEN)
    (active,) = remembered(cluster.hub).documents
    cluster.remove_bob(is_taken_over=False)
    key = next(iter(cluster.hub.site.catalog)).head.key
    hub = cluster.restart(cluster.hub)
    assert not doctor(hub)
    stored = replace(remembered(hub), history=((key, 0, active.stamp),))
    assert "token kiosk" in doctor(cluster.world.add(stored=stored, again=hub))["undone changes"]


def test_a_returning_site_keeps_its_documents_while_their_takeover_arrives_in_pages(cluster):
    models = [model(str(number)) for number in range(DOCUMENTS_PER_MESSAGE_MAX + 2)]
    cluster.sign(cluster.hub, BOB, 1, *models)
    cluster.world.run(5)
    cluster.alone(cluster.hub)
    assert cluster.sign(cluster.hub, cluster.world.keys.root.private_key, 2, *models) == {""}
    cluster.remove_bob()
    cluster.alone(cluster.shop)
    documents = [entry.document for entry in cluster.hub.site.catalog]
    entries = cluster.hub.site.trust.entries()
    for page in (documents[:0], documents[:-2], documents[-2:]):
        push = Push((), tuple(page), entries)
        cluster.world.feed(cluster.shop, CallReceived(0, cluster.hub.site.me, push))
        cluster.world.run(0.7 * TAKEOVER_S)
        assert len(cluster.shop.site.catalog.of_kind(ModelVersion)) == len(models)
    assert not doctor(cluster.restart(cluster.shop))


def test_a_job_that_a_removed_submitter_cancelled_stays_cancelled(cluster):
    anna = Submitter("submitter", "anna", ANNA.public_key().public_bytes_raw())
    job = a_job(own_job_id("j-1", key_id(ANNA.public_key())), cluster.hub.site.me)
    admin = cluster.world.keys.admin
    cluster.sign(cluster.hub, admin, 1, anna, job)
    cluster.world.run(5)
    cluster.alone(cluster.shop)
    cluster.sign(cluster.shop, ANNA, 2, replace(job, is_cancelled=True))
    cluster.alone(cluster.hub)
    cluster.sign(cluster.hub, admin, 3, replace(anna, is_active=False))
    cluster.together()
    assert [spec.is_cancelled for spec in cluster.restart(cluster.shop).site.catalog.of_kind(Job)] == [True]


def test_doctor_names_a_revocation_that_the_removal_did_not_know(cluster):
    cluster.alone(cluster.shop)
    entry = sign_revocation(cluster.shop.site.trust, b"s" * 32, "stolen", BOB, NOW, "shop-9")
    cluster.world.feed(cluster.shop, TrustSubmitted(1, (entry,)))
    cluster.alone(cluster.hub)
    cluster.remove_bob()
    cluster.together()
    (evidence,) = (finding.evidence for finding in removed_key_checks.advice(cluster.shop.site))
    assert "shop-9" in evidence

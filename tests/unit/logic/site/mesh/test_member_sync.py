"""Two sites that know many members exchange only what differs."""

from dataclasses import replace
from datetime import timedelta
from functools import cache
from random import Random

import pytest

from agent.foundation.state_machine_interface import Woke
from agent.logic.identity.certificates import IssuerKey, issue_site, make_issuer, read_passport
from agent.logic.identity.trust_log_entries import RemoveIssuer
from agent.logic.identity.trust_log_signing import sign_entry
from agent.logic.membership.events import PERIODIC, GossipReceived
from agent.logic.site.mesh import member_sync
from agent.logic.site.site_events_and_effects import CallReceived, Recertified, SyncRequested, TrustFetched
from agent.wire.gossip import Gossip
from agent.wire.membership_records import STATEMENTS, Accusation, CertificateChain, Signed, SiteRecord
from agent.wire.mesh_calls import CALLS, REPLIES, Introduction, Push, Reply, SyncReply
from tests.unit.logic.site.sites_of_one_cluster import NOW, Node, World

pytestmark = pytest.mark.slow
MEMBERS = 120


class Pair(World):
    """Two running sites; the other members are only known to them."""

    def __init__(self) -> None:
        super().__init__()
        self.replies: list[Reply] = []
        self.absent = absent()
        self.one, self.two = self.add(), self.add()
        self.meet(self.one, self.two)
        self.run(0.1)

    def _answered(self, node: Node, call: int, reply: Reply) -> None:
        self.replies.append(reply)
        super()._answered(node, call, reply)

    def tell(self, node: Node, statements: list[Introduction]) -> None:
        """Without the rumors that would follow."""
        node.site.step(CallReceived(0, node.site.me, Push(tuple(statements), ())), self.now)

    def sync(self) -> tuple[int, list[Introduction]]:
        """One whole sync: its bytes, and the statements that it has carried."""
        self.replies.clear()
        self.one.asked.clear()
        self.one.site._members._sync(self.two.site.me, self.two.where, reason=PERIODIC)
        self.feed(self.one, Woke())
        calls = [ask.message for ask in self.one.asked]
        size = sum(map(len, (*map(CALLS.pack, calls), *map(REPLIES.pack, self.replies))))
        carriers = [message for message in (*calls, *self.replies) if isinstance(message, Push | SyncReply)]
        return size, [member for message in carriers for member in message.members]

    def agree(self) -> bool:
        views = [
            {member.site: (member.state, member.signed) for member in node.site.swim.members().values()}
            | {node.site.me: ("alive", node.site.swim.signed)}
            for node in (self.one, self.two)
        ]
        return views[0] == views[1]


@cache
def absent() -> list[Node]:
    """Sites of the same cluster, with other keys and addresses than the first two."""
    world = World()
    return [world.add() for _ in range(MEMBERS + 2)][2:]


def signed_by(node: Node, statement: SiteRecord | Accusation) -> Introduction:
    body = STATEMENTS.pack(statement)
    return Introduction(node.passport, Signed(body, node.private.sign(body)))


def records(nodes: list[Node], later: int = 0) -> list[Introduction]:
    """Their first records, or later ones with a minor change."""
    return [
        signed_by(node, replace(record, sequence=record.sequence + later, minor=later))
        for node in nodes
        if (record := node.site.swim.record)
    ]


def acquainted() -> Pair:
    pair = Pair()
    for node in (pair.one, pair.two):
        pair.tell(node, records(pair.absent))
    return pair


def test_sites_that_agree_exchange_a_few_hundred_bytes_and_read_no_members(monkeypatch) -> None:
    pair = acquainted()
    pair.sync()
    read = []
    for node in (pair.one, pair.two):
        tree = node.site.state_sync.members._tree
        monkeypatch.setattr(tree, "_head_of", lambda site, real=tree._head_of: read.append(site) or real(site))
    size, statements = pair.sync()
    assert size < 350
    assert statements == []
    assert len(read) < 10


def test_newer_records_travel_both_ways_without_their_passports() -> None:
    pair = acquainted()
    pair.tell(pair.one, records(pair.absent[:2], 1))
    pair.tell(pair.two, records(pair.absent[2:4], 1))
    size, statements = pair.sync()
    assert pair.agree()
    assert not any(statement.passport.chain for statement in statements)
    assert size < 3500


def test_unknown_members_come_once_with_their_passports_in_pages(monkeypatch) -> None:
    monkeypatch.setattr(member_sync, "MEMBERS_PER_MESSAGE_MAX", 8)
    monkeypatch.setattr(member_sync, "HEADS_PER_REQUEST", 24)
    pair = Pair()
    pair.tell(pair.one, records(pair.absent[: MEMBERS // 2]))
    pair.tell(pair.two, records(pair.absent[MEMBERS // 2 :]))
    _, statements = pair.sync()
    assert pair.agree()
    assert sum(bool(statement.passport.chain) for statement in statements) == MEMBERS


@pytest.mark.parametrize("ahead", ["one", "two"])
def test_one_sync_brings_all_pages_of_minor_changes(monkeypatch, ahead: str) -> None:
    monkeypatch.setattr(member_sync, "MEMBERS_PER_MESSAGE_MAX", 8)
    pair = acquainted()
    pair.tell(getattr(pair, ahead), records(pair.absent, 1))
    pair.sync()
    assert pair.agree()


def accusations(accusers: list[Node], subject: Node) -> list[Introduction]:
    record = subject.site.swim.record
    return [signed_by(accuser, Accusation(accuser.site.me, record.site, record.incarnation)) for accuser in accusers]


@pytest.mark.parametrize("has_refuted", [False, True])
def test_evidence_travels_unless_its_holder_may_have_been_cut_off(*, has_refuted: bool) -> None:
    pair = acquainted()
    accusers, lost = pair.absent[:3], pair.absent[3:33]
    pair.tell(pair.two, [accusation for subject in lost for accusation in accusations(accusers, subject)])
    if has_refuted:
        rumors = (accusations(accusers, pair.two)[0].record,)
        pair.two.site.step(GossipReceived(accusers[0].site.me, Gossip(rumors)), pair.now)
    pair.sync()
    assert {pair.one.site.swim.is_condemned(node.site.me) for node in lost} == {not has_refuted}


def test_a_record_without_a_passport_makes_no_stranger_a_member() -> None:
    pair = Pair()
    (stranger,) = records(pair.absent[:1])
    pair.tell(pair.one, [replace(stranger, passport=member_sync.NO_PASSPORT)])
    assert len(pair.one.site.swim.members()) == 1


def issued(node: Node, issuer: IssuerKey, hours: int) -> CertificateChain:
    at = NOW + timedelta(hours=hours)
    leaf = issue_site(issuer, node.private.public_key(), node.site.identity.claims, at)
    return CertificateChain((leaf, issuer.certificate))


@pytest.mark.parametrize("behind", ["one", "two"])
def test_a_member_removed_with_its_issuer_returns_with_a_renewed_passport(behind: str) -> None:
    pair = Pair()
    keys, member = pair.keys, pair.absent[0]
    late, ahead = (pair.one, pair.two) if behind == "one" else (pair.two, pair.one)
    (current,) = records([member])
    former = issued(member, make_issuer(keys.root, Random(99).randbytes, NOW), 0)
    pair.tell(late, [replace(current, passport=former)])
    assert member.site.me in late.alive()
    pair.tell(ahead, [replace(current, passport=issued(member, keys.issuer, 1))])
    removal = RemoveIssuer(read_passport(former, keys.root.certificate).issuer)
    entry = sign_entry(late.site.trust, removal, keys.root.private_key, NOW)
    pair.feed(late, CallReceived(0, ahead.site.me, Push((), (), (entry,))))
    pair.sync()
    assert member.site.me in late.alive()


def test_sites_that_knew_only_passports_of_a_removed_issuer_find_each_other_again():
    world = World()
    keys, nodes = world.keys, world.fleet("DE", "DE")
    successor = make_issuer(keys.root, Random(99).randbytes, NOW)
    entry = sign_entry(nodes[0].site.trust, RemoveIssuer(nodes[0].site.identity.issuer), keys.root.private_key, NOW)
    for node in nodes:
        passport = issued(node, successor, 1)
        world.feed(node, Recertified(read_passport(passport, keys.root.certificate), passport))
        world.feed(node, TrustFetched((entry,)))
        assert not node.alive()
    world.run(10)
    assert all(node.alive() for node in nodes)


def test_requested_syncs_spread_a_renewed_passport_at_once():
    world = World()
    hub, one, other = world.fleet("DE", "DE", "DE")
    passport = issued(one, world.keys.issuer, 1)
    world.feed(one, Recertified(read_passport(passport, world.keys.root.certificate), passport))
    for node in (one, other):
        world.feed(node, SyncRequested(hub.site.me))
    assert other.site.identities.passport(one.site.me) == passport


def test_a_site_that_was_sent_its_own_passport_still_tells_renewals_after_that_one_has_expired():
    world = World()
    one, two = world.fleet("DE", "DE")  # each is introduced to itself too
    ended_s = one.site.identity.not_after.timestamp()
    passport = issued(one, world.keys.issuer, 24)
    world.feed(one, Recertified(read_passport(passport, world.keys.root.certificate), passport))
    request = two.site.state_sync.request(one.site.me, PERIODIC)
    reply = one.site.state_sync.answer(request, two.site.me, ended_s + 60)
    assert passport in [member.passport for member in reply.members]

"""Membership statements in any order raise no exception, forge no record, and lead to one result."""

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from agent.logic.membership.events import GossipReceived, Introduced
from agent.logic.membership.settings import Settings
from agent.logic.membership.swim import Swim
from agent.wire.gossip import Gossip
from agent.wire.membership_records import Accusation, Signed, SiteRecord
from tests.effort import portion
from tests.unit.logic.membership.mesh_of_statements import BOOT, Notary, signed, site
from tests.unit.logic.membership.mesh_of_statements import record as record_of

NAMES = "abcdef"


def record(name: str, sequence: int, incarnation: int) -> SiteRecord:
    return record_of(name, BOOT + sequence, incarnation=BOOT + incarnation)


def machine() -> Swim:
    swim = Swim(record=record("me", 0, 0), signer=Notary(site("me")), settings=Settings.lan(), rng=Random(1), now=0.0)
    first = tuple(signed(record(name, 0, 0)) for name in NAMES)
    swim.step(Introduced(first), 0.0)
    return swim


names = st.sampled_from(NAMES)
# One owner makes one record of each sequence, and its incarnation follows from it.
records = st.builds(lambda name, number: record(name, number, number // 2 * 2), names, st.integers(1, 9))
accusations = st.builds(
    lambda accuser, subject, number: Accusation(site(accuser), site(subject), BOOT + number),
    names,
    names,
    st.integers(0, 9),
)
statements = st.lists(st.one_of(records, accusations), max_size=16)


@given(statements, st.randoms(use_true_random=False))
@settings(max_examples=portion(150), deadline=None)
def test_records_heard_in_any_order_end_in_the_same_belief(
    heard: list[SiteRecord | Accusation], random: Random
) -> None:
    shuffled = heard.copy()
    random.shuffle(shuffled)
    ends = []
    for order in (heard, shuffled):
        swim = machine()
        for index, statement in enumerate(order):
            swim.step(GossipReceived(site("a"), Gossip((signed(statement),))), 0.001 * (index + 1))
        ends.append({member.site: member.record for member in swim.members().values()})
    assert ends[0] == ends[1]


@given(st.lists(st.tuples(st.binary(max_size=300), st.binary(min_size=64, max_size=64)), max_size=8))
@settings(max_examples=portion(150), deadline=None)
def test_no_bytes_can_hurt(pairs: list[tuple[bytes, bytes]]) -> None:
    swim = machine()
    before = dict(swim.members())
    swim.step(GossipReceived(site("a"), Gossip(tuple(Signed(*pair) for pair in pairs))), 0.1)
    assert {m.site: m.state for m in before.values()} == {m.site: m.state for m in swim.members().values()}


@given(statements)
@settings(max_examples=portion(150), deadline=None)
def test_statements_with_wrong_signatures_change_nothing(heard: list[SiteRecord | Accusation]) -> None:
    swim = machine()
    before = dict(swim.members())
    forged = tuple(Signed(signed(statement).body, bytes(64)) for statement in heard)
    for index, statement in enumerate(forged):
        swim.step(GossipReceived(site("a"), Gossip((statement,))), 0.001 * (index + 1))
    after = swim.members()
    assert {s: (m.state, m.record) for s, m in before.items()} == {s: (m.state, m.record) for s, m in after.items()}

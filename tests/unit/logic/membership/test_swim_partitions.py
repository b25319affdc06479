"""What one site of a large cluster concludes while a partition begins and while it heals."""

import pytest
from mesh_of_statements import BOOT, accusation, record, site
from one_site import OneSite

from agent.logic.membership.roster import STARTING_S_MAX
from agent.wire.membership_records import Accusation

OTHERS = [f"other-{number}" for number in range(80)]
FLOOR_S = OneSite.settings.suspicion_floor_s(len(OTHERS))


def large_cluster():
    one = OneSite(["a", "b", "c", "d", *OTHERS])
    one.run(2 * STARTING_S_MAX)
    one.effects.clear()
    return one


def condemn(one, *names):
    one.silent |= set(names)
    for name in names:
        one.hear("b", *(accusation(accuser, name) for accuser in "bcd"))


def keep_refuting(one, seconds):
    for _ in range(seconds):
        for name in OTHERS[:40]:
            sequence = one.swim.members()[site(name)].record.sequence + 1
            one.hear("b", record(name, sequence, incarnation=sequence))
        one.run(1.0)


def test_while_many_refute_nobody_is_declared_dead_but_for_a_minute_at_most():
    one = large_cluster()
    condemn(one, "a")
    keep_refuting(one, int(STARTING_S_MAX) - 5)
    assert one.state("a") == "suspect"
    keep_refuting(one, 15)
    assert one.state("a") == "dead"


def test_while_many_refute_accusations_are_neither_made_nor_passed_on():
    one = large_cluster()
    keep_refuting(one, 1)
    one.silent = set(OTHERS[40:60])
    condemn(one, "a")
    keep_refuting(one, 30)
    assert {one.state(name) for name in OTHERS} == {"alive"}
    assert not [told for name in OTHERS for told in one.told(site(name)) if isinstance(told, Accusation)]
    one.run(60.0)
    assert {one.state(name) for name in OTHERS[40:60]} != {"alive"}


@pytest.mark.parametrize(("homes", "lost", "state"), [("b", 30, "suspect"), ("", 30, "dead"), ("b", 5, "dead")])
def test_a_guest_gets_longer_to_refute_while_much_of_the_cluster_is_suspected(homes, lost, state):
    one = large_cluster()
    one.hear("a", record("a", BOOT + 1, homes=tuple(map(site, homes))))
    condemn(one, "a")
    one.run(FLOOR_S / 2)
    condemn(one, *OTHERS[:lost])
    one.run(0.8 * FLOOR_S)
    assert one.state("a") == state
    one.run(3 * FLOOR_S)
    assert one.state("a") == "dead"

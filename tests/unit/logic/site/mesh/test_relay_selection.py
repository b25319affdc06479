"""All sites choose the same relays for a site that they cannot reach."""

from agent.logic.site.mesh.relay_selection import relays
from agent.wire.membership_records import InboundBlock
from tests.unit.logic.membership.hubs_and_shops import hub, members
from tests.unit.logic.membership.mesh_of_statements import site


def ordered(target, records, places=None, **states):
    return relays(site(target), members(*records, **states), lambda site_id: (places or {}).get(site_id, "DE"))


def test_their_order_depends_on_nothing_but_who_lives() -> None:
    every = [hub(str(number)) for number in range(1, 40)]
    found = ordered("1", every)
    assert set(found) == {record.site for record in every[1:]}
    assert ordered("1", every[::-1]) == found
    assert ordered("2", every)[:6] != found[:6]
    assert ordered("1", [record for record in every if record.site != found[0]]) == found[1:]


def test_who_is_dead_or_cannot_be_called_connects_nobody() -> None:
    three = [hub("a"), hub("b"), hub("c", closed=InboundBlock.DATA)]
    assert ordered("s", three, a="dead", b="suspect") == ()


def test_relays_in_the_sites_own_jurisdiction_come_first() -> None:
    for near in "abc":
        places = {site("s"): "FR", site(near): "FR"}
        assert ordered("s", map(hub, "abc"), places)[0] == site(near)

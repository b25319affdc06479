"""Which sites get copies of a ledger."""

from agent.features.applications.logic.usage.replication_plan import (
    AWAY_S_MAX,
    METERED_EVERY_S,
    ReplicaHolder,
    ReplicationPlan,
)
from agent.wire.usage_records import LedgerHead
from tests.unit.usage_samples import NOW, draft, site_id

HEAD = LedgerHead(draft(), 5, NOW)
HUBS = [ReplicaHolder(site_id(f"hub-{number}"), "DE", b"") for number in range(4)]
SHOPS = [ReplicaHolder(site_id(f"shop-{number}"), "FR", b"", is_metered=True) for number in range(4)]


def copy(plan, keepers, now=0, head=HEAD):
    due = set(plan.choose([head], keepers, (), now))
    for keeper in due:
        plan.confirm(keeper, head.ledger.id, head.sequence, now)
    return due


def test_two_unmetered_sites_get_each_change_and_an_idle_site_calls_nobody():
    plan = ReplicationPlan()
    chosen = copy(plan, SHOPS + HUBS)
    assert len(chosen) == len(chosen & set(HUBS)) == 2
    assert not copy(plan, SHOPS + HUBS, 1e6)
    assert copy(plan, SHOPS + HUBS, 1e6, LedgerHead(HEAD.ledger, 6, NOW)) == chosen


def test_a_restarted_site_is_asked_again_and_one_that_stays_away_is_replaced():
    plan = ReplicationPlan()
    first, second = copy(plan, HUBS)
    others = [hub for hub in HUBS if hub != first]
    restarted = first._replace(run=b"next")
    assert copy(plan, [*others, restarted]) == {restarted}
    assert not copy(plan, others, 60)
    (third,) = copy(plan, others, AWAY_S_MAX + 1)
    assert third != second


def test_a_site_that_fails_is_passed_over():
    plan = ReplicationPlan()
    first, _ = plan.choose([HEAD], HUBS, (), 0)
    plan.fail(first, 0)
    assert len(copy(plan, HUBS, 10) - {first}) == 2


def test_one_metered_site_gets_rare_copies_if_the_residency_allows_no_other():
    plan = ReplicationPlan()
    (shop,) = copy(plan, HUBS + SHOPS, head=LedgerHead(draft(labels=(("DE", "FR"), ("FR",))), 5, NOW))
    assert shop in SHOPS
    assert not plan.may_call(shop, 10, is_metered=False)
    assert plan.may_call(shop, METERED_EVERY_S, is_metered=False)


def test_usage_under_a_privacy_floor_is_not_copied():
    assert not copy(ReplicationPlan(), HUBS, head=LedgerHead(draft(has_floor=True), 5, NOW))


def test_the_ledger_of_a_retired_site_does_not_spread_through_the_fleet():
    fleet = {ReplicaHolder(site_id(f"site-{number}"), "DE", b"") for number in range(100)}
    holders = copy(ReplicationPlan(), list(fleet))
    for _ in range(5):
        for holder in list(holders):
            holders |= copy(ReplicationPlan(), list(fleet - {holder}))
    assert len(holders) == 3

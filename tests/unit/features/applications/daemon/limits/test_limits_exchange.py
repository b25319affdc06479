"""A site that is cut off tells its gateway so without waiting for a call."""

from unittest.mock import Mock

from agent.features.applications.daemon.limits.exchange import Exchange
from agent.wire.limit_messages import CoordinatorUnreachable, LimitReports


def test_each_application_learns_of_the_cut_while_a_call_to_their_coordinator_hangs():
    core = Mock()
    core.site.swim.members = lambda: {b"hub": Mock(state="alive")}
    core.site.swim.is_isolated = True
    core.driver.spawn = lambda sending: sending.close()
    posted = []
    exchange = Exchange(core, Mock(), Mock(coordinators={"bank": b"hub", "shop": b"hub"}), posted.append)
    exchange.last = Mock()
    for name in ("bank", "shop"):
        exchange.receive(LimitReports((Mock(application=name),)))
    assert posted == [CoordinatorUnreachable(("bank",)), CoordinatorUnreachable(("shop",))]

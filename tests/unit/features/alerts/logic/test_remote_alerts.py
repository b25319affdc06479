"""What is repeated of other sites' alerts, and what receivers get that follow each cause."""

from agent.features.alerts.logic.alerts import SITES, Alert, Cause
from agent.features.alerts.logic.messages import CAUSES_SHOWN, compose
from agent.features.alerts.logic.remote_alerts import CONFIRMED_S, OVER_S, UNCONFIRMED_S, RemoteAlerts


def alert(key: str, *, is_open: bool = True) -> Alert:
    return Alert(Cause(key, "text", "fix", SITES), is_open, 1.0)


def current(lasting: RemoteAlerts, now: float) -> list[tuple[str, str, bool]]:
    return [(site, alert.cause.key, alert.is_open) for site, alert in lasting.current(now)]


def test_an_alert_lasts_until_it_is_over_or_no_longer_confirmed() -> None:
    lasting = RemoteAlerts()
    lasting.told("old", [alert("disk")], 0.0)
    lasting.told("new", [alert("disk"), alert("heat"), alert("clock")], 0.0)
    lasting.told("new", [alert("heat", is_open=False)], 0.0)
    lasting.confirmed("new", [alert("disk")], 0.0)
    of_old, of_new = ("old", "disk", True), ("new", "disk", True)
    assert current(lasting, 1.0) == [of_old, ("new", "heat", False), of_new]
    assert current(lasting, OVER_S) == [of_old, of_new]
    assert current(lasting, CONFIRMED_S) == [of_old]
    assert current(lasting, UNCONFIRMED_S) == []


def test_one_site_cannot_fill_the_memory() -> None:
    lasting = RemoteAlerts()
    lasting.told("paris", [alert(str(number)) for number in range(500)], 0.0)
    assert len(current(lasting, 0.0)) == CAUSES_SHOWN


def test_a_receiver_that_follows_each_cause_gets_all_and_a_chat_one_message() -> None:
    alerts = [alert(str(number)) for number in range(120)]
    messages = compose(alerts, "berlin", ["chat", "pager"], ["pager"])
    assert [message.more for message in messages if "chat" in message.to] == [70]
    assert [told for message in messages if "pager" in message.to for told in message.alerts] == alerts
    assert len({message.id for message in messages}) == 3

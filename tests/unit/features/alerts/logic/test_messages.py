"""Messages say what is wrong and what helps, and wait until they are delivered."""

from dataclasses import replace

from agent.features.alerts.logic.alerts import SITES, Alert, Cause
from agent.features.alerts.logic.messages import KEPT_S, MESSAGES_MAX, RETRY, AlertOutbox, compose

DISK = Cause("disk", "the disk fills up", "free some")
BOTH = ("webhook", "mail")


def message(number: int = 0, to: tuple[str, ...] = BOTH):
    cause = replace(DISK, key=f"disk {number}")
    return compose([Alert(cause, is_open=True, at_s=1e9 + number)], "berlin", to)[0]


def test_a_message_has_cause_and_fix() -> None:
    begun = message()
    assert begun.title == "berlin: the disk fills up"
    assert begun.text.splitlines()[:3] == ["the disk fills up", "", "Try: free some"]
    assert "2001-09-09 01:46 UTC" in begun.text
    over = compose([Alert(DISK, is_open=False, at_s=1e9)], "berlin", BOTH)[0]
    assert over.title == "berlin: over: the disk fills up"
    assert "free some" not in over.text
    assert over.id != begun.id == message().id


def test_sites_that_are_gone_share_a_message() -> None:
    sites = [Cause(str(number), f"site {number} does not respond", "look there", SITES) for number in range(60)]
    found = compose([Alert(cause, is_open=True, at_s=1.0) for cause in (*sites, DISK)], "berlin", BOTH)
    assert [message.title for message in found] == [
        "berlin: site 0 does not respond, and 59 more",
        "berlin: the disk fills up",
    ]
    assert found[0].text.count("look there") == 1
    assert "and 10 more" in found[0].text


def test_each_channel_gets_each_message_also_after_a_restart() -> None:
    outbox = AlertOutbox([], BOTH)
    outbox.add([message(1), message(2)])
    first = outbox.next("mail", 0.0, 1e9)
    assert first is not None
    outbox.delivered(first, "mail")
    outbox = AlertOutbox(outbox.waiting, BOTH)
    assert outbox.next("mail", 0.0, 1e9) == message(2)
    assert outbox.next("webhook", 0.0, 1e9) == first.__class__(
        **{name: getattr(first, name) for name in first.__slots__ if name != "to"}, to=("webhook",)
    )
    assert len(AlertOutbox(outbox.waiting, ["mail"]).waiting) == 1


def test_failures_are_tried_again_later_and_keep_no_other_message_back() -> None:
    outbox = AlertOutbox([], BOTH)
    outbox.add([message(1), message(2)])
    outbox.failed(message(1), "mail", "it is full", 0.0)
    assert outbox.problems() == {"mail": "it is full"}
    assert outbox.next("webhook", 0.0, 1e9) == message(1)
    assert outbox.next("mail", RETRY.first_s - 1, 1e9) is None
    assert outbox.next("mail", RETRY.first_s, 1e9) == message(2)
    outbox.failed(message(2), "mail", "it is full", RETRY.first_s)
    assert outbox.next("mail", 3 * RETRY.first_s - 1, 1e9) is None
    assert outbox.next("mail", 3 * RETRY.first_s, 1e9) == message(1)
    outbox.delivered(message(1), "mail")
    assert outbox.problems() == {}


def test_a_receiver_that_was_away_hears_that_something_began_before_it_is_over() -> None:
    begun, over = (compose([Alert(DISK, is_open, at_s=1e9)], "berlin", BOTH)[0] for is_open in (True, False))
    outbox = AlertOutbox([begun], BOTH)
    outbox.failed(begun, "mail", "it is away", 0.0)
    outbox.add([over])
    assert outbox.next("mail", RETRY.first_s, 1e9) == begun
    outbox.delivered(begun, "mail")
    assert outbox.next("mail", RETRY.first_s, 1e9) == over


def test_a_channel_has_no_problem_once_its_messages_are_too_old() -> None:
    outbox = AlertOutbox([], BOTH)
    outbox.add([message(1, ("mail",))])
    outbox.failed(message(1), "mail", "it is full", 0.0)
    assert outbox.next("webhook", 0.0, 1e9 + 1 + KEPT_S) is None
    assert outbox.problems() == {}


def test_neither_number_nor_age_is_without_limit() -> None:
    outbox = AlertOutbox([], BOTH)
    assert outbox.add(message(number) for number in range(MESSAGES_MAX + 3)) == 3
    assert outbox.next("mail", 0.0, 1e9) == message(3)
    assert outbox.next("mail", 0.0, 1e9 + 10 + KEPT_S) == message(11)
    assert outbox.next("mail", 0.0, 2e9) is None


def test_a_rejected_message_gives_way_to_a_later_one_and_never_contradicts_it() -> None:
    rome, oslo = (Cause(name, f"{name} does not answer", "look there", SITES) for name in ("rome", "oslo"))
    (begun,) = compose([Alert(cause, is_open=True, at_s=1e9) for cause in (rome, oslo)], "berlin", BOTH)
    (over,) = compose([Alert(rome, is_open=False, at_s=1e9)], "berlin", BOTH)
    outbox = AlertOutbox([begun, over], BOTH)
    outbox.failed(begun, "mail", "it looks like spam", 0.0, is_rejected=True)
    assert outbox.next("mail", RETRY.first_s, 1e9) == over
    outbox.delivered(over, "mail")
    assert outbox.next("mail", RETRY.first_s, 1e9).causes == (oslo,)
    assert outbox.next("webhook", RETRY.first_s, 1e9).causes == (rome, oslo)

"""``atoll alert test`` against a site with canned answers."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_it_says_who_got_the_message_and_what_fails(atoll: "Atoll", canned: "CannedSite") -> None:
    sent = {"channel": "mail", "to": "a@b.c", "is_delivered": True, "problem": "", "mend": ""}
    canned.alert_results = [sent]
    found = atoll("alert", "test")
    assert (found.code, found.out) == (0, "sent to a@b.c\n")
    failed = {"is_delivered": False, "problem": "it says \x1b[2J", "mend": "look"}
    canned.alert_results = [sent, {**sent, **failed}]
    found = atoll("alert", "test")
    assert (found.code, found.out.splitlines()[1:]) == (
        1,
        ["PROBLEM with a@b.c: it says \N{REPLACEMENT CHARACTER}[2J", "  try: look"],
    )

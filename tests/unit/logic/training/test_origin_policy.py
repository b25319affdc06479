import pytest

from agent.logic.training.origin_policy import (
    ALERT_RECEIVER,
    ANYONE,
    OPERATOR,
    PAGE_ADMIN,
    VIEWER,
    Recipient,
    may_be_in,
)
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group

GROUPS = (Group("EU", ("DE", "FR")),)
GERMAN, FRENCH, AMERICAN = (Recipient("elsewhere", place, GROUPS) for place in ("DE", "FR", "US"))
OWN = {OPERATOR, PAGE_ADMIN, ALERT_RECEIVER}
ALL = {*OWN, VIEWER, GERMAN, FRENCH, AMERICAN, ANYONE}
DOOR, BED, VISITS = Origin("source", "door"), Origin("source", "bed", ("DE",)), Origin("dataset", "visits", ("EU",))


@pytest.mark.parametrize(
    ("origins", "detail", "allowed"),
    [
        ([DOOR], "figures", ALL),
        ([VISITS], "figures", {*OWN, VIEWER, GERMAN, FRENCH}),
        ([VISITS, BED], "figures", {*OWN, VIEWER, GERMAN}),
        ([Origin("dataset", "scans", has_floor=True)], "figures", OWN),
        ([Origin("dataset", "scans", has_floor=True)], "load", {*OWN, VIEWER}),
        ([DOOR], "samples", {OPERATOR, PAGE_ADMIN}),
        ([], "quotes", {OPERATOR}),
    ],
)
def test_origins_and_detail_decide_who_gets_something(origins, detail, allowed):
    assert {recipient for recipient in ALL if recipient.may_get(origins, detail)} == allowed


def test_a_place_must_be_allowed_by_every_origin():
    assert may_be_in("FR", [DOOR, VISITS], GROUPS)
    assert not may_be_in("FR", [BED, VISITS], GROUPS)
    assert not may_be_in("FR", [VISITS], ())

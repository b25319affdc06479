"""Witnesses detect an audit log that was shortened or replaced."""

import pytest

from agent.foundation.errors import Malformed, Refused
from agent.foundation.ids import SiteId
from agent.logic.audit.witnesses import WITNESSES, Witness, check_receipt, choose, sign_head
from agent.wire import audit_witness_messages as wire
from tests.unit.logic.membership.mesh_of_statements import Notary

ME, OTHER, THIRD = (SiteId(bytes([number]) * 32) for number in (1, 2, 3))


def said(sequence: int, at_ms: int, by: SiteId = OTHER, digest: bytes = b"h" * 32) -> wire.SignedAuditHead:
    return sign_head(by, sequence, digest, at_ms, Notary(by))


@pytest.fixture
def witness() -> Witness:
    return Witness(ME, Notary(ME), [])


def test_a_receipt_proves_what_was_said_and_who_saw_it(witness: Witness) -> None:
    receipt, (row,) = witness.take(OTHER, said(5, 1), 77)
    check_receipt(receipt, Notary(THIRD))
    assert (receipt.witness, receipt.seen_ms, receipt.testimony) == (ME, 77, said(5, 1))
    assert row.row["site"] == OTHER
    for forged in (
        wire.Receipt(said(6, 1), ME, 77, receipt.signature),
        wire.Receipt(receipt.testimony, THIRD, 77, receipt.signature),
        wire.Receipt(receipt.testimony, ME, 78, receipt.signature),
        wire.Receipt(wire.SignedAuditHead(said(5, 1).head, bytes(64)), ME, 77, receipt.signature),
    ):
        with pytest.raises(Malformed, match="is not signed by"):
            check_receipt(forged, Notary(THIRD))


def test_nobody_can_testify_for_another(witness: Witness) -> None:
    with pytest.raises(Refused, match="for its own log only"):
        witness.take(THIRD, said(5, 1), 0)
    with pytest.raises(Refused, match="for its own log only"):
        witness.take(OTHER, wire.SignedAuditHead(said(5, 1).head, said(6, 1).signature), 0)


def test_what_grows_is_witnessed_and_what_is_known_costs_no_row(witness: Witness) -> None:
    witness.take(OTHER, said(5, 1), 0)
    assert witness.take(OTHER, said(5, 2), 9)[1] == []
    receipt, rows = witness.take(OTHER, said(9, 3, digest=b"i" * 32), 9)
    assert receipt.testimony.head.sequence == 9
    assert len(rows) == 1


@pytest.mark.parametrize(
    ("after", "told"),
    [
        (said(4, 2), "ended at entry 5 before and ends at 4 now"),
        (said(5, 2, digest=b"x" * 32), "entry 5 of its audit log was one entry before"),
    ],
)
def test_an_end_that_goes_back_or_is_another_is_an_alarm_that_outlives_a_restart(
    witness: Witness, after: wire.SignedAuditHead, told: str
) -> None:
    witness.take(OTHER, said(5, 1), 0)
    with pytest.raises(Refused, match=told):
        witness.take(OTHER, after, 1)
    (row,) = witness.contradiction(OTHER)
    again = Witness(ME, Notary(ME), [(row.row["receipt"], row.row["contradiction"])])  # type: ignore[list-item]
    assert told in again.alarms[OTHER].text
    assert again.alarms[OTHER].latter == after
    known = again.of(OTHER)
    assert known is not None
    assert known.testimony == said(5, 1), "the furthest end stays known"


def test_an_admin_ends_the_alarm_about_a_restored_log(witness: Witness) -> None:
    witness.take(OTHER, said(9, 1), 0)
    with pytest.raises(Refused):
        witness.take(OTHER, said(4, 2), 1)
    (row,) = witness.accept(OTHER, 5)
    assert (witness.alarms, witness.accept(OTHER, 6)) == ({}, [])
    again = Witness(ME, Notary(ME), [(row.row["receipt"], row.row["contradiction"])])  # type: ignore[list-item]
    assert again.alarms == {}
    assert again.take(OTHER, said(5, 3), 7)[0].testimony == said(5, 3)
    with pytest.raises(Refused, match="ended at entry 5 before"):
        again.take(OTHER, said(3, 4), 8)


def test_an_alarm_can_end_after_the_log_has_grown_again(witness: Witness) -> None:
    witness.take(OTHER, said(5, 1), 0)
    with pytest.raises(Refused):
        witness.take(OTHER, said(4, 2), 1)
    witness.take(OTHER, said(6, 3), 2)
    witness.accept(OTHER, 3)
    known = witness.of(OTHER)
    assert known is not None
    assert known.testimony == said(6, 3)


def test_a_call_that_was_overtaken_contradicts_nothing(witness: Witness) -> None:
    witness.take(OTHER, said(9, 50), 0)
    witness.take(OTHER, said(5, 10), 1)
    assert witness.alarms == {}


def test_a_site_keeps_its_witnesses_while_they_are_there() -> None:
    others = [SiteId(bytes([number]) * 32) for number in range(10, 30)]
    chosen = choose(ME, others)
    assert len(chosen) == WITNESSES
    assert choose(ME, reversed(others)) == chosen
    assert choose(ME, [other for other in others if other != chosen[0]])[:2] == chosen[1:]


def test_a_shorter_log_with_an_earlier_time_does_not_replace_the_known_end(witness):
    receipt, _ = witness.take(OTHER, said(9, 50), 0)
    assert witness.take(OTHER, said(5, 10), 1) == (receipt, [])
    with pytest.raises(Refused, match="ended at entry 9 before"):
        witness.take(OTHER, said(6, 60), 2)

from types import SimpleNamespace

from agent.foundation.ids import SiteId
from agent.logic.audit.egress_report import Receiver, describe
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.write_ahead_journal_format import JournalEntry, decision_of, decode, encode
from agent.wire.gateway_control_messages import AuditOutcome

TO = SiteId(bytes([2]) * 32)


def entry(n: int) -> JournalEntry:
    return JournalEntry(n, Decision("forward", f"request {n}", TO, ("DE",), n, "m:1"))


def test_records_are_read_in_order_up_to_the_free_space() -> None:
    content = b"".join(encode(n, entry(n)) for n in (7, 8, 9)) + bytes(100)
    assert list(decode(content)) == [(n, entry(n)) for n in (7, 8, 9)]
    assert list(decode(bytes(1000))) == []


def test_older_records_after_the_last_one_are_not_read() -> None:
    older = b"".join(encode(n, entry(n)) for n in (3, 4, 5))
    newer = encode(6, entry(6))
    assert len(newer) == len(encode(3, entry(3)))
    assert [number for number, _ in decode(newer + older[len(newer) :])] == [6]


def test_a_record_that_was_not_written_completely_ends_the_journal() -> None:
    whole, torn = encode(1, entry(1)), encode(2, entry(2))
    for at in range(len(torn)):
        content = whole + torn[:at] + bytes(len(torn) - at) + encode(3, entry(3))
        found = [number for number, _ in decode(content)]
        assert found == [1] or torn[at:] == bytes(len(torn) - at)


def test_a_recovered_entry_keeps_the_place_that_its_receiver_had() -> None:
    outcome = AuditOutcome("request", bytes(32), ("FR",), 1, "200")
    then = decision_of(outcome, SimpleNamespace(name="paris", jurisdiction="FR"))
    ((_, recovered),) = decode(encode(1, JournalEntry(1, then)))
    found = describe(recovered.decision, Receiver("boston", "US"), ())
    assert (found.name, found.place, found.allowed_by) == ("paris", "FR", "FR")

"""Two processes with one key: who notices, and which of them leaves."""

from dataclasses import replace

import pytest

from agent.foundation.ids import SiteId
from agent.logic.site.mesh.duplicate_identities import (
    CALL_AGAIN_S,
    CONTEST_S,
    FORGET_S,
    LOOK_AGAIN_S,
    REPORTED_MAX,
    DuplicateFinding,
    DuplicateIdentities,
    make_mark,
)
from agent.wire.membership_records import Endpoint, SiteRecord

ME, OTHER = SiteId(b"m" * 32), SiteId(b"o" * 32)
HERE, THERE = Endpoint("10.0.0.1", 7411, 7412), Endpoint("10.0.0.2", 7411, 7412)


def record(site: SiteId = ME, boot_epoch: int = 5, mark: bytes = b"a" * 8, where: Endpoint = THERE) -> SiteRecord:
    start = boot_epoch << 32
    return SiteRecord(site, start, boot_epoch, start, "alive", where, 0.0, 1.0, (), bytes(8), b"", mark)


def judged(verdict: DuplicateFinding | None) -> DuplicateFinding:
    assert verdict is not None
    return verdict


def test_a_record_of_this_process_proves_nothing() -> None:
    assert DuplicateIdentities(ME, 5, b"a" * 8).check_own(record(), 0.0, HERE, is_live=True) is None


def test_the_operator_is_told_that_hidden_copies_do_not_settle_it() -> None:
    newer = record(boot_epoch=6, where=HERE)
    found = DuplicateIdentities(ME, 5, b"a" * 8).check_own(newer, 0.0, HERE, is_live=False)
    assert "neither leaves the mesh" in judged(found).text


def test_of_two_copies_that_meet_exactly_one_leaves_and_both_say_so() -> None:
    for first, second in (
        (record(boot_epoch=5, where=HERE), record(boot_epoch=6)),
        (record(mark=b"a" * 8, where=HERE), record(mark=b"b" * 8)),
    ):
        one = DuplicateIdentities(ME, first.boot_epoch, first.mark)
        other = DuplicateIdentities(ME, second.boot_epoch, second.mark)
        left = judged(one.check_own(second, 0.0, HERE, is_live=True))
        stays = judged(other.check_own(first, 0.0, THERE, is_live=True))
        assert (left.must_leave, stays.must_leave) == (True, False)
        assert one.state == "left"
        for verdict in (left, stays):
            assert verdict.text.startswith("duplicate identity: a copy")


def test_a_newer_record_alone_may_be_this_sites_own_past_so_it_stays() -> None:
    mine = DuplicateIdentities(ME, 5, b"a" * 8)
    verdict = judged(mine.check_own(record(boot_epoch=9, mark=b"b" * 8), 0.0, HERE, is_live=False))
    assert not verdict.must_leave
    assert verdict.call == THERE
    assert "restored from an old copy" in verdict.text
    assert mine.reports(0.0) == [verdict.text]


def test_the_other_copy_is_called_now_and_then_and_its_own_address_never() -> None:
    mine = DuplicateIdentities(ME, 5, b"a" * 8)
    theirs = record(boot_epoch=9)
    calls = [judged(mine.check_own(theirs, now, HERE, is_live=False)).call for now in (0.0, 1.0)]
    assert calls == [THERE, None]
    assert judged(mine.check_own(theirs, CALL_AGAIN_S, HERE, is_live=False)).call == THERE
    assert judged(mine.check_own(replace(theirs, endpoint=HERE), 99.0, HERE, is_live=False)).call is None


def test_what_was_found_of_a_living_copy_is_not_taken_back() -> None:
    mine = DuplicateIdentities(ME, 5, b"a" * 8)
    mine.check_own(record(boot_epoch=6), 0.0, HERE, is_live=True)
    again = judged(mine.check_own(record(boot_epoch=6), 20.0, HERE, is_live=False))
    assert "has left the mesh" in again.text
    assert mine.state == "left"


def test_a_third_site_tells_two_marks_at_one_start_count() -> None:
    third = DuplicateIdentities(ME, 1, b"x" * 8)
    assert third.check_other(record(OTHER), 0.0) == ""
    assert third.check_other(record(OTHER), 1.0) == ""
    text = third.check_other(record(OTHER, mark=b"b" * 8, where=HERE), 2.0)
    assert text == (
        "duplicate identity: two processes use the key of 6f6f6f6f, at 10.0.0.2:7411 and at"
        " 10.0.0.1:7411 (or it was restored from an old copy)"
    )
    assert third.check_other(record(OTHER, mark=b"b" * 8), 3.0) == ""  # said once
    assert len(third.reports(3.0)) == 1
    assert third.reports(4.0 + FORGET_S) == []


def test_a_third_site_tells_a_start_count_that_lies_behind_a_known_one() -> None:
    third = DuplicateIdentities(ME, 1, b"x" * 8)
    assert third.check_other(record(OTHER, 6), 0.0) == ""
    assert third.check_other(record(OTHER, 5, b"b" * 8, HERE), 2.0) != ""


def test_a_restart_a_move_and_an_older_version_are_no_duplicates() -> None:
    third = DuplicateIdentities(ME, 1, b"x" * 8)
    for candidate in (
        record(OTHER, 5),
        record(OTHER, 5, where=HERE),
        record(OTHER, 6, b"b" * 8),
        record(OTHER, 6, b""),
    ):
        assert third.check_other(candidate, 0.0) == ""


def test_reports_are_bounded() -> None:
    third = DuplicateIdentities(ME, 1, b"x" * 8)
    for number in range(REPORTED_MAX + 5):
        site = SiteId(bytes([number]) * 32)
        third.check_other(record(site), 0.0)
        assert third.check_other(record(site, mark=b"b" * 8), 0.0)
    assert len(third.reports(0.0)) == REPORTED_MAX


def started(boot_epoch: int, moves: int, at_s: float) -> SiteRecord:
    return record(boot_epoch=boot_epoch, mark=make_mark(moves, at_s, bytes))


def leaves(own: SiteRecord, other: SiteRecord, *, is_live: bool) -> bool:
    mine = DuplicateIdentities(ME, own.boot_epoch, own.mark)
    return judged(mine.check_own(other, 0.0, HERE, is_live=is_live)).must_leave


@pytest.mark.parametrize(
    ("stays", "goes"),
    [
        pytest.param(started(5, 0, 100), started(6, 0, 200), id="the later start"),
        pytest.param(
            record(boot_epoch=5, mark=make_mark(0, 100.1, lambda count: b"z" * count)),
            started(6, 0, 100.7),
            id="a copy that started in the same second",
        ),
        pytest.param(started(9, 0, 100), started(4, 0, 200), id="an old snapshot"),
        pytest.param(started(6, 0, 200), started(6, 1, 100), id="a copy that started first"),
        pytest.param(started(5, 1, 200), started(70_000, 2, 100), id="a torn copy of a moved disk"),
        pytest.param(started(70_000, 0, 200), started(5, 0, 100), id="the machine before a restore"),
        pytest.param(started(6, 1, 200), record(boot_epoch=5), id="an earlier release's rule"),
    ],
)
def test_exactly_the_copy_leaves(stays: SiteRecord, goes: SiteRecord) -> None:
    assert not leaves(stays, goes, is_live=True)
    assert leaves(goes, stays, is_live=True)


def test_a_copy_on_another_machine_leaves_for_an_original_that_keeps_answering() -> None:
    def verdicts(own: SiteRecord, other: SiteRecord) -> list[bool]:
        mine = DuplicateIdentities(ME, own.boot_epoch, own.mark)
        found = (mine.check_own(other, 0.0, HERE, is_live=False) for _ in range(3))
        return [judged(verdict).must_leave for verdict in found]

    original, copy = started(12, 0, 200), started(11, 1, 100)
    assert verdicts(copy, original) == [False, False, True], "the first may be of a dead one"
    assert not any(verdicts(original, copy))
    assert not any(verdicts(started(4, 1, 300), copy)), "they may be its own past"


def test_both_look_for_the_others_records_for_a_while() -> None:
    original, copy = started(12, 0, 200), started(11, 1, 100)
    for own, other in ((original, copy), (copy, original)):
        mine = DuplicateIdentities(ME, own.boot_epoch, own.mark)
        assert not mine.take_look(0.0)
        mine.check_own(other, 0.0, HERE, is_live=False)
        looks = [mine.take_look(now) for now in (0.0, 1.0, LOOK_AGAIN_S, CONTEST_S)]
        assert looks == [True, False, True, False]

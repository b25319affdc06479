"""Who replaces a dead holder, and when."""

from agent.logic.datasets.stand_ins import ABSENCE_S, Candidate, choose_stand_ins, list_dead, note_absences

FULL = Candidate(b"full", is_keeping=False, is_complete=False, has_room=False)
FREE = Candidate(b"free", is_keeping=False, is_complete=False, has_room=True)
COPYING = Candidate(b"copying", is_keeping=True, is_complete=False, has_room=False)
COMPLETE = Candidate(b"complete", is_keeping=True, is_complete=True, has_room=False)


def test_a_site_is_dead_after_an_unbroken_day():
    absent = note_absences({}, [b"dead", b"back"], 0.0)
    absent = note_absences(absent, [b"dead"], 10.0)
    absent = note_absences(absent, [b"dead", b"back"], 20.0)
    assert (list_dead(absent, ABSENCE_S - 1), list_dead(absent, ABSENCE_S)) == (set(), {b"dead"})


def test_a_clock_that_was_ahead_delays_no_replacement():
    assert list_dead(note_absences({b"dead": 1e10}, [b"dead"], 5.0), 5.0 + ABSENCE_S) == {b"dead"}


def test_copies_that_exist_come_first_and_a_site_without_room_never():
    candidates = [FULL, FREE, COPYING, COMPLETE]
    assert choose_stand_ins(1, candidates, ()) == [b"complete"]
    assert choose_stand_ins(4, candidates, ()) == [b"complete", b"copying", b"free"]


def test_a_stand_in_that_is_off_for_the_night_is_not_replaced():
    assert choose_stand_ins(1, [FREE], [b"shop"]) == [b"shop"]

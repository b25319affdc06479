"""``atoll dataset forget`` does not report success for an erasure that may be incomplete."""

from unittest.mock import Mock

import pytest

from agent.features.learning.cli import samples


@pytest.mark.parametrize("unsearchable", [0, 1])
def test_forgetting_a_person_fails_if_rows_cannot_be_searched(atoll, monkeypatch, unsearchable):
    answer = {"forgotten": 2, "labelled": 0, "left": 5, "unsearchable": unsearchable}
    monkeypatch.setattr(samples, "admin_client", lambda _: Mock(post=Mock(return_value=answer)))
    done = atoll("dataset", "forget", "visits", "--person", "P7")
    assert (done.code, "NOT COMPLETE" in done.out) == (unsearchable, bool(unsearchable))


@pytest.mark.parametrize(("rows", "is_complete", "code"), [(0, True, 0), (3, True, 1), (0, False, 1), (None, False, 1)])
@pytest.mark.parametrize("forgotten", [0, 2])
def test_a_person_is_forgotten_once_the_own_table_has_no_row(atoll, monkeypatch, forgotten, rows, is_complete, code):
    own = {"path": "/srv/a.csv", "has_query": False, "is_all_data": False, "rows": rows, "is_complete": is_complete}
    answer = {"forgotten": forgotten, "labelled": 0, "left": 5, "unsearchable": 0, "own_data": own, "was_found": True}
    monkeypatch.setattr(samples, "admin_client", lambda _: Mock(post=Mock(return_value=answer)))
    done = atoll("dataset", "forget", "visits", "--person", "P7")
    assert (done.code, "NOT COMPLETE" in done.out) == (code, bool(code))


@pytest.mark.parametrize("options", [(), ("--json",), ("--dry-run",)])
def test_a_person_who_was_found_nowhere_does_not_look_erased(atoll, monkeypatch, options):
    own = {"path": "/srv/a.csv", "has_query": False, "is_all_data": True, "rows": 0, "is_complete": True}
    answer = {"forgotten": 0, "labelled": 0, "left": 5, "unsearchable": 0, "own_data": own, "was_found": False}
    monkeypatch.setattr(samples, "admin_client", lambda _: Mock(post=Mock(return_value=answer)))
    done = atoll("dataset", "forget", "visits", "--person", "P8", *options)
    assert (done.code, "NOT FOUND" in done.out + done.err) == (1, True)

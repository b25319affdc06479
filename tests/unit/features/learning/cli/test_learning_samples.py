"""``atoll dataset forget`` does not report success for an erasure that may be incomplete."""

from unittest.mock import Mock

import pytest

from agent.features.learning.cli import samples
from agent.foundation.errors import Unreachable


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


@pytest.mark.parametrize("options", [(), ("--json",)])
@pytest.mark.parametrize(
    ("other_sites", "lacking"),
    [
        ({"sites": []}, ""),
        ({"sites": [], "unanswered": [{"reason": "silent", "why": "it is offline", "sites": ["depot"]}]}, "depot"),
        (Unreachable("the agent has stopped"), "the other sites"),
    ],
)
def test_an_erasure_is_incomplete_if_it_is_unknown_where_else_the_person_is(
    atoll, monkeypatch, options, other_sites, lacking
):
    answer = {"forgotten": 2, "labelled": 0, "left": 5, "unsearchable": 0, "published": {}}
    client = Mock(post=Mock(return_value=answer), get=Mock(side_effect=[{"datasets": []}, other_sites]))
    monkeypatch.setattr(samples, "admin_client", lambda _: client)
    done = atoll("dataset", "forget", "visits", "--person", "P7", *options)
    told = f"atoll: INCOMPLETE: this report lacks all or part of {lacking}\n"
    assert (done.code, done.err) == ((1, told) if lacking else (0, ""))

"""``atoll dataset forget`` does not report success for an erasure that may be incomplete."""

from unittest.mock import Mock

import pytest

from agent.cli.learning import samples


@pytest.mark.parametrize("unsearchable", [0, 1])
def test_forgetting_a_person_fails_if_rows_cannot_be_searched(atoll, monkeypatch, unsearchable):
    answer = {"forgotten": 2, "labelled": 0, "left": 5, "unsearchable": unsearchable}
    monkeypatch.setattr(samples, "admin_client", lambda _: Mock(post=Mock(return_value=answer)))
    done = atoll("dataset", "forget", "visits", "--person", "P7")
    assert (done.code, "NOT COMPLETE" in done.out) == (unsearchable, bool(unsearchable))

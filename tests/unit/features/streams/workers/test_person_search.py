"""An erasure finds the events of one person, and no others."""

import pytest

from agent.features.streams.workers.person_search import PersonSearch


@pytest.mark.parametrize(
    ("key", "event", "verdict"),
    [
        ("P7", {"topic": "ward/p7/pulse"}, True),
        ("Müller", {"file": "scan_Mu\u0308ller.png"}, True),
        ("P7", {"previous": {"P7": 1}}, True),
        ("7", {"answer": [{"Patient": 7.0}]}, True),
        ("7", {"topic": "bed/007"}, None),
        ("7", {"answer": {"people": 7, "patient": "7-2"}, "version": "7"}, False),
        ("P7", {"topic": "ward/P70", "answer": "XP7"}, False),
        ("P7", {"answer": "P7", "at": 9}, False),
        ("P7", {"answer": "P7", "source": "yard"}, False),
        ("", {"topic": "/ward", "answer": {"patient": None}}, False),
    ],
)
def test_a_key_is_found_as_a_field_or_a_whole_word(key, event, verdict):
    event, conditions = {"at": 1, "source": "ward", **event}, {"before": 5, "source": "ward"}
    assert PersonSearch([key], "patient", conditions).meets(event) is verdict
    assert PersonSearch([key], "patient", conditions | {"unsearchable": True}).meets(event) is (verdict is not False)

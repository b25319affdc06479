import pytest

from agent.features.learning.workers.person_search import search

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("lines", "key", "rows", "is_complete"),
    [
        ("7,1\n007,2\n7.0,3\n70,4\n", "07", 3, True),
        ("Müller,1\nMÜLLER,2\n", " müller", 2, True),
        ("123456789012,1\n123456789013,2\n", "123456789013", 1, True),
        ("8,7\n", "7", 0, True),
        ("8,1\n,2\n", "7", 0, False),
        ("8,1\n" * 30 + "7,2,too,many\n", "7", 0, False),
    ],
)
def test_all_spellings_of_a_key_are_found_and_unclear_lines_are_reported(tmp_path, lines, key, rows, is_complete):
    (path := tmp_path / "visits.csv").write_text(f"Patient,age\n{lines}")
    assert search(str(path), "", "patient", [key])[0] == {"rows": rows, "is_complete": is_complete}
    assert search(str(path), "", "customer", [key])[0] == {"rows": None, "is_complete": False}


@pytest.mark.parametrize(("key", "similar"), [("MRN00008", 2), ("mrn 8", 2), ("MRN-00080", None), ("12-3", None)])
def test_a_key_with_other_punctuation_does_not_prove_an_erasure(tmp_path, key, similar):
    (path := tmp_path / "visits.csv").write_text("patient,age\nMRN-00008,1\nMRN-00008,2\n1-23,3\n")
    found = search(str(path), "", "patient", [key])[0]
    assert (found["rows"], found.get("similar"), found["is_complete"]) == (0, similar, not similar)

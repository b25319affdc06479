"""The file of open erasures has no key, and nothing of an erasure that has ended."""

from agent.features.learning.drivers.open_erasures import OpenErasure, OpenErasures


def test_each_entry_stays_until_its_erasure_ends(tmp_path):
    erasures, persons = OpenErasures(tmp_path), [("visits", "zelda"), ("scans", "zelda")]
    for number, person in enumerate(persons):
        entry = OpenErasure(str(number), "salt")
        erasures.update(entry._replace(person=entry.hashed(person)), is_open=True)
    (file,) = tmp_path.iterdir()
    assert ("zelda" in file.read_text(), file.stat().st_mode & 0o777) == (False, 0o600)
    for person in persons:
        erasures.update(erasures.find(person), is_open=False)
        assert erasures.find(person) is None
    assert not [*tmp_path.iterdir()]

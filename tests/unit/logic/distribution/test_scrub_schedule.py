"""``agent.logic.distribution.scrub_schedule``."""

from random import Random

from agent.foundation.ids import Digest
from agent.logic.distribution.scrub_schedule import ROUND_S, Scrub

FILES = {Digest(bytes([n]) * 32): (n, 10, 0) for n in range(50)}


def test_every_blob_is_read_once_in_each_round_and_not_all_at_once():
    scrub, read = Scrub(Random(1)), []
    for hour in range(15 * 24):
        due = scrub.due(FILES, hour * 3600.0)
        assert len(due) < 10
        for digest in due:
            scrub.was_read(digest, FILES[digest], hour * 3600.0)
        read += due
    assert ROUND_S == 7 * 24 * 3600.0
    assert {read.count(digest) for digest in FILES} <= {2, 3}


def test_a_file_that_was_written_to_is_read_at_once_and_one_that_went_is_forgotten():
    scrub = Scrub(Random(1))
    digest = next(iter(FILES))
    assert scrub.due(FILES, 0.0) == []
    changed = {**FILES, digest: (0, 10, 7)}
    assert scrub.due(changed, 1.0) == [digest]
    scrub.was_read(digest, changed[digest], 1.0)
    assert scrub.due(changed, 2.0) == []
    assert scrub.due({}, 3.0) == scrub.due(FILES, 4.0) == []

"""The outbox keeps order, stays within its limits, and gives growing ids whatever happens to its file."""

import json
import random
import shutil
import sqlite3
import subprocess
from contextlib import closing, suppress

import pytest

from agent.features.streams.drivers.outbox import AGE_S_MAX, BYTES_MIN, Outbox
from agent.foundation.errors import StoreFault

NOW = 1.8e9


def fill(outbox, numbers, sink="shop", size=1000):
    for number in numbers:
        outbox.add("visitors", sink, (), [json.dumps({"n": number, "text": "x" * size}).encode()])


def drain(outbox, key="n"):
    found = []
    while batch := outbox.next_batch("shop"):
        found += [json.loads(event.body)[key] for event in batch]
        outbox.acknowledge("shop", batch[-1].id)
    return found


def test_unacknowledged_events_come_again_after_a_restart_and_delivered_ones_stay_readable(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        fill(outbox, range(5))
        batch = outbox.next_batch("shop")
        outbox.acknowledge("shop", batch[1].id)
    with closing(Outbox(tmp_path)) as outbox:
        assert outbox.next_batch("shop") == batch[2:]
        assert outbox.waiting == {"shop": 3}
        assert [event.id for event in outbox.after("visitors", batch[0].id)] == [event.id for event in batch[1:]]
        assert outbox.after("other", 0) == outbox.next_batch("other") == []


def test_ids_grow_after_clock_steps_damage_and_a_restore(tmp_path):
    ids = []

    def run(wall_s):
        with closing(Outbox(tmp_path, wall_s=lambda: wall_s)) as outbox:
            fill(outbox, range(2))
            ids.extend(drain(outbox, "id"))

    run(NOW)
    run(0)
    (tmp_path / "outbox.db").write_bytes(b"no database" * 999)
    run(0)
    assert (tmp_path / "outbox.db.damaged").read_bytes() == b"no database" * 999
    shutil.rmtree(tmp_path)
    run(NOW + 1)
    run(NOW * 1000)
    run(NOW)
    assert len(ids) == 12
    assert ids == sorted(set(ids))
    assert ids[-1] < 2**53


def test_a_full_outbox_drops_and_counts_the_oldest_events(tmp_path):
    with closing(Outbox(tmp_path, BYTES_MIN)) as outbox:
        fill(outbox, range(1500))
        assert 500 < outbox.dropped == 1500 - outbox.waiting["shop"] < 1000
        assert drain(outbox) == list(range(outbox.dropped, 1500))
    assert outbox.path.stat().st_size <= BYTES_MIN


def test_events_that_wait_for_no_sink_never_displace_waiting_ones(tmp_path):
    with closing(Outbox(tmp_path, BYTES_MIN)) as outbox:
        fill(outbox, range(10))
        fill(outbox, range(300), sink="", size=10_000)
        assert (drain(outbox), outbox.dropped) == (list(range(10)), 0)


def test_events_expire_by_running_time_and_not_when_the_clock_is_set(tmp_path):
    wall_s = running_s = 0
    with closing(Outbox(tmp_path, wall_s=lambda: wall_s, monotonic_s=lambda: running_s)) as outbox:
        fill(outbox, [0])
        wall_s, running_s = NOW, AGE_S_MAX - 1
        fill(outbox, [1])
        outbox.close()
        running_s = 0
        outbox.maintain()
        assert outbox.dropped == 0
        running_s = 2
        outbox.maintain()
        assert (drain(outbox), outbox.dropped) == ([1], 1)


@pytest.mark.slow
def test_damage_anywhere_delivers_no_altered_event_and_does_not_stop_new_ones(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        fill(outbox, range(60), size=100)
    whole = outbox.path.read_bytes()
    for at in (*range(0, 100, 2), *range(100, len(whole), 128)):
        outbox.path.write_bytes(whole[:at] + random.Random(at).randbytes(8) + whole[at + 8 :])
        with closing(Outbox(tmp_path)) as outbox:
            with suppress(StoreFault):
                assert set(drain(outbox, "text")) <= {"x" * 100}, at
            fill(outbox, [99])
            assert drain(outbox)[-1:] == [99], at


@pytest.mark.root
def test_the_outbox_leaves_room_on_a_nearly_full_disk_and_works_on_a_full_one(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", tmp_path], check=True)
    try:
        with closing(Outbox(tmp_path)) as outbox:
            fill(outbox, range(2000), size=5000)
            assert shutil.disk_usage(tmp_path).used < 3 << 20
            with pytest.raises(OSError, match="No space"):
                (tmp_path / "other").write_bytes(bytes(8 << 20))
            fill(outbox, range(2000, 2500), size=5000)
            assert drain(outbox) == list(range(outbox.dropped, 2500)) != []
            assert outbox.damages == 0
    finally:
        subprocess.run(["umount", tmp_path], check=True)


def test_erased_events_leave_no_trace_and_the_others_are_delivered(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        outbox.add("visitors", "shop", (), [b'{"n":1}', b'{"n":"Secret"}', b'{"n":3}'])
        outbox.damaged_path.write_text("Secret")
        outbox.erase([outbox.page(0)[1].id])
        assert not [file for file in tmp_path.iterdir() if b"Secret" in file.read_bytes()]
        assert (outbox.waiting["shop"], outbox.dropped, drain(outbox)) == (2, 0, [1, 3])


def test_events_for_a_misspelt_sink_reach_the_corrected_one_if_their_residency_allows(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        fill(outbox, [1, 2], sink="shpo")
        fill(outbox, [3], sink="archive")
        outbox.add("visitors", "shpo", ("DE",), [b'{"n":4}'])
        outbox.add("queue", "shpo", (), [b'{"n":5}'])
        outbox.add("pumps", "shop", (), [b'{"n":6}'])
        assert drain(outbox) == [6]
        fill(outbox, [7])
        outbox.adopt("shop", [("visitors", ())], known_sinks={"shop", "archive"})
        assert drain(outbox) == [1, 2, 7]
        assert +outbox.waiting == {"shpo": 2, "archive": 1}


def test_an_event_that_has_lost_its_residency_is_not_delivered(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        outbox.add("people", "shop", ["DE"], [b'{"count":1}'])
    with closing(sqlite3.connect(outbox.path)) as database:
        database.executescript("UPDATE events SET label = NULL")
    with closing(Outbox(tmp_path)) as outbox, pytest.raises(StoreFault, match="residency"):
        outbox.next_batch("shop")


def test_the_outbox_knows_after_which_id_it_has_all_events_of_a_stream(tmp_path):
    with closing(Outbox(tmp_path, BYTES_MIN)) as outbox:
        beginning = outbox.last_id()
        fill(outbox, range(3))
        assert outbox.lost_until("visitors") == beginning
        fill(outbox, range(3, 1500))
    with closing(Outbox(tmp_path)) as outbox:
        assert outbox.lost_until("visitors") == outbox.after("visitors", 0)[0].id - 1 > beginning
        assert outbox.lost_until("other") == beginning
        newest = outbox.last_id()
    (tmp_path / "outbox.db").unlink()
    with closing(Outbox(tmp_path)) as outbox:
        assert outbox.lost_until("other") >= newest


def test_a_file_that_has_noted_no_losses_is_complete_only_from_its_first_event(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        fill(outbox, range(3))
        first, second, _ = outbox.after("visitors", 0)
    with closing(sqlite3.connect(tmp_path / "outbox.db")) as database, database:
        database.executescript("DROP TRIGGER note_loss; DROP TABLE lost")
        database.execute("DELETE FROM events WHERE id = ?", (first.id,))
    with closing(Outbox(tmp_path)) as outbox:
        assert outbox.lost_until("visitors") == first.id
        assert outbox.after("visitors", 0)[0] == second

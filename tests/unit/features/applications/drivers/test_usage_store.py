"""Ledgers in SQLite: sums, copies, restores, expiry and damage."""

import sqlite3
from contextlib import ExitStack, closing
from datetime import datetime

import pytest

from agent.features.applications.daemon.restored_usage import restore_usage
from agent.features.applications.daemon.usage_stores import delete_usage
from agent.features.applications.drivers.usage_store import DamagedUsage, UsageStore
from agent.features.applications.logic.usage.query import KEPT_DAYS
from agent.wire.usage_records import LEDGER_S
from tests.unit.usage_samples import NOW, ONE, count, draft, key, requests_in


@pytest.fixture
def opened(tmp_path):
    with ExitStack() as stack:
        yield lambda name="usage.db": stack.enter_context(closing(UsageStore(tmp_path / name)))


def test_months_and_hours_are_those_of_the_time_zone(opened):
    store = opened()
    for moment in ("10-25T00:30", "10-25T01:30", "10-31T18:14", "10-31T18:15"):
        count(store, int(datetime.fromisoformat(f"2026-{moment}Z").timestamp()))
    assert requests_in(store, month="last") == {"shop": 4}
    assert requests_in(store, month="last", time_zone="Asia/Kathmandu") == {"shop": 3}
    assert requests_in(store, by="month", time_zone="Asia/Kathmandu") == {"2026-11": 1}
    hours = requests_in(store, until="2026-10-25", by="hour", time_zone="Europe/Berlin")
    assert hours == {"2026-10-25T02:00+02:00": 1, "2026-10-25T02:00+01:00": 1}


def test_a_copy_ignores_repeated_parts_and_those_after_a_gap(opened):
    store = opened()
    copy = opened("copy.db")
    store.add({draft(): {key(name): ONE for name in ("shop", "bank", "clinic")}}, NOW)
    (head,) = store.list_heads()
    first = store.read_part(head.ledger.id, 0, 2)
    count(store)
    second = store.read_part(head.ledger.id, 2)
    assert copy.merge([second, first, first, second, first]) == (0, 2, 2, 4, 4)
    assert requests_in(copy) == {"shop": 2, "bank": 1, "clinic": 1}


@pytest.mark.parametrize(("disk", "expected"), [("kept", 3), ("begun anew", 3), ("damaged", 2)])
def test_a_repeated_restore_neither_loses_nor_doubles(opened, tmp_path, disk, expected):
    store = opened()
    count(store)
    store.copy_to(tmp_path / "backup.db")
    if disk == "begun anew":
        store.set_aside()
    count(store)
    store.close()
    if disk == "damaged":
        (tmp_path / "usage.db").write_bytes(b"no database" * 999)
    for _ in range(2):
        assert "is back" in restore_usage(tmp_path / "backup.db", tmp_path / "usage.db")
    store = opened()
    count(store)
    assert requests_in(store) == {"shop": expected}


@pytest.mark.parametrize("now", [NOW, NOW + 10**9])
def test_old_ledgers_expire_but_a_wrong_clock_erases_no_others(opened, now):
    store = opened()
    for age in range(25):
        count(store, NOW - age * LEDGER_S)
    store.expire(now)
    oldest = min(head.ledger.start for head in store.list_heads())
    assert KEPT_DAYS < (NOW - oldest) / 86_400 < KEPT_DAYS + 60


def test_a_move_erases_what_the_new_place_may_not_have(opened, tmp_path):
    store = opened()
    store.add({draft(labels=(("DE",),)): {key("clinic"): ONE}, draft(): {key(): ONE}}, NOW)
    store.close()
    delete_usage(tmp_path / "usage.db", "US", ())
    assert not any(b"clinic" in path.read_bytes() for path in tmp_path.iterdir())
    assert requests_in(store) == {"shop": 1}


def test_a_changed_number_is_damage(opened, tmp_path):
    store = opened()
    count(store)
    with closing(sqlite3.connect(tmp_path / "usage.db")) as database, database:
        database.execute("UPDATE usage_rows SET answer_tokens = 69")
    with pytest.raises(DamagedUsage, match="checksum"):
        requests_in(store)

"""When backups are made, where they go, and which ones stay."""

from dataclasses import replace

from agent.features.backups.logic.backup_plan import Holder, find_period, make_room, rank_holders, select_surplus
from agent.wire.backup_messages import BackupDescription, SampleSet

DAY_S = 86_400


def made(day, began=0, samples=()):
    return BackupDescription(day.to_bytes(32), 10, day * DAY_S, began * DAY_S, bytes(32), samples)


def days(backups):
    return [backup.made_at // DAY_S for backup in backups]


def test_the_oldest_backups_go_and_copies_count_once():
    backups = [made(day) for day in range(1, 6)]
    assert days(select_surplus(backups * 2, made(5), keep=3)) == [1, 2]


def test_backups_from_before_a_loss_stay_for_90_days_after_the_site_began_anew():
    backups = [made(1), made(2), made(200, began=200)]
    assert days(select_surplus(backups, made(290, began=200), keep=1)) == [200]
    assert days(select_surplus(backups, made(291, began=200), keep=1)) == [1, 2, 200]


def test_the_last_backup_with_lost_samples_stays_unless_these_are_no_longer_wanted():
    backups = [made(day, samples=(SampleSet("visits", "first"),)) for day in (1, 2)]
    assert days(select_surplus(backups, made(3, samples=(SampleSet("visits", "second"),)), keep=1)) == [1]
    assert days(select_surplus(backups, made(3), keep=1, wanted=())) == [1, 2]
    assert [days(select_surplus(backups, made(3), 1, {name})) for name in ("visits", "other")] == [[1], [1, 2]]
    assert days(select_surplus(backups, made(93), keep=1)) == [1, 2]


def test_backups_for_new_files_do_not_displace_the_history():
    pushes = [replace(made(day), is_interim=True) for day in (3, 4, 5)]
    backups = [made(1), made(2), *pushes]
    assert days(select_surplus(backups, pushes[-1], keep=3)) == [3, 4]
    assert days(select_surplus(backups, made(6), keep=7)) == [3, 4, 5]
    assert days(select_surplus(backups, replace(made(6), lacking="model large:1"), keep=7)) == [3, 4]


def test_a_backup_from_the_future_goes_first():
    assert days(select_surplus([made(1), made(5000)], made(2), keep=2)) == [5000]


def test_a_full_holder_drops_only_backups_that_the_new_one_continues():
    held = [made(1), made(2)]
    assert make_room(held, made(3), 30) == []
    assert days(make_room(held, made(3), 29)) == [1]
    assert make_room(held, made(3), 9) is None
    assert make_room(held, made(3, began=3), 29) is None


def test_each_site_has_one_period_a_day_and_they_begin_at_different_hours():
    hours = set()
    for name in (f"shop-{number}" for number in range(200)):
        periods = [find_period(name, DAY_S, hour * 3600) for hour in range(25)]
        assert periods[-1] == periods[0] + 1
        hours.add(periods.index(periods[-1]))
    assert len(hours) == 24


def test_holders_are_ranked_and_a_metered_one_must_be_named():
    best_first = [
        Holder(b"1", "used", "FR", is_hidden=True),
        Holder(b"2", "near", "DE"),
        Holder(b"3", "abroad", "FR"),
        Holder(b"4", "hidden", "DE", is_hidden=True),
        Holder(b"5", "full", "DE", declined_at=1.0),
        Holder(b"6", "named", "DE", is_metered=True, is_named=True),
        Holder(b"7", "off", "DE", is_alive=False),
    ]
    holders = [Holder(b"8", "metered", "DE", is_metered=True), *reversed(best_first)]
    assert rank_holders(holders, "hub", "DE", [b"1"], only_named=False) == best_first
    assert [holder.name for holder in rank_holders(holders, "hub", "DE", [], only_named=True)] == ["named"]

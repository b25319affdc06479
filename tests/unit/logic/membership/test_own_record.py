import pytest
from mesh_of_statements import BOOT, Notary, record, signature, site

from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.own_record import OwnRecord, is_quiet
from agent.logic.membership.roster import Roster, StatementResult
from agent.logic.membership.settings import Settings
from agent.wire import limits
from agent.wire.limits import RUMOR_BYTES_MAX
from agent.wire.membership_records import STATEMENTS, Address, Endpoint, FailedCheck, RolloutProgress, Served, Stage


def own(serving: tuple[Served, ...] = ()) -> OwnRecord:
    return OwnRecord(record("me", serving=serving), Notary(site("me")), Settings.lan(), 100.0)


def test_the_first_record_is_signed() -> None:
    mine = own()
    assert mine.signed.body == STATEMENTS.pack(mine.record)
    assert mine.signed.signature == signature(site("me"), mine.signed.body)
    assert mine.due_at == NEVER


def test_a_change_of_models_is_told_almost_at_once() -> None:
    mine = own()
    mine.change(LocalChanged(serving=(Served(bytes(8), 900),)), 200.0)
    assert mine.due_at == 200.0
    mine.publish(200.0)
    assert mine.record.sequence == BOOT + 1
    assert mine.record.incarnation == BOOT
    assert len(mine.record.serving) == 1


def test_changes_in_quick_succession_become_one_record() -> None:
    mine = own()
    mine.change(LocalChanged(capacity=2.0), 200.0)
    mine.publish(200.0)
    mine.change(LocalChanged(capacity=3.0), 200.01)
    mine.change(LocalChanged(catalog=b"12345678"), 200.02)
    assert mine.due_at == 200.2
    mine.publish(200.2)
    assert (mine.record.sequence, mine.record.capacity) == (BOOT + 2, 3.0)


@pytest.mark.parametrize(("sites", "has_older"), [(3, False), (1000, False), (1000, True)])
def test_load_and_catalog_make_no_record(sites: int, *, has_older: bool) -> None:
    mine = own()
    mine.resize(sites, 200.0, has_older=has_older)
    mine.change(LocalChanged(load=0.9, catalog=b"12345678"), 200.0)
    assert mine.due_at == NEVER
    mine.refute(BOOT, 201.0)
    assert (mine.record.load, mine.record.catalog) == (0.0, b"12345678")


def test_an_older_site_in_a_small_cluster_finds_the_catalog_in_the_record() -> None:
    mine = own()
    mine.change(LocalChanged(catalog=b"12345678"), 200.0)
    mine.resize(3, 201.0, has_older=True)
    assert mine.due_at == 201.0


def test_run_times_wait_in_a_large_cluster_and_are_no_rumor() -> None:
    mine = own(serving=(Served(bytes(8), 1000),))
    mine.resize(1000, 200.0, has_older=False)
    first = mine.record
    mine.change(LocalChanged(serving=(Served(bytes(8), 2000),)), 200.0)
    due_at = mine.due_at
    assert 2500 <= due_at - 200.0 <= 7500
    mine.change(LocalChanged(serving=(Served(bytes(8), 3000),)), 300.0)
    assert mine.due_at == due_at
    mine.publish(due_at)
    assert is_quiet(first, mine.record)
    mine.change(LocalChanged(serving=()), 9000.0)
    mine.publish(mine.due_at)
    assert mine.move(b"place", 9001.0)
    assert not is_quiet(first, mine.record), "a site that has missed the change between must pass it on"


def test_a_small_change_of_load_is_not_worth_a_record_for_older_sites() -> None:
    mine = own()
    mine.resize(3, 200.0, has_older=True)
    mine.change(LocalChanged(load=0.09), 200.0)
    assert mine.due_at == NEVER
    mine.change(LocalChanged(load=0.11), 200.0)
    assert mine.due_at == 200.0


def test_load_is_told_to_older_sites_at_most_every_two_seconds() -> None:
    mine = own()
    mine.resize(3, 200.0, has_older=True)
    mine.change(LocalChanged(load=0.5), 200.0)
    mine.publish(200.0)
    mine.change(LocalChanged(load=0.9), 200.5)
    assert mine.due_at == 202.0
    mine.change(LocalChanged(load=0.52), 201.0)
    assert mine.due_at == NEVER


def test_a_service_time_is_told_when_it_changes_by_a_quarter() -> None:
    mine = own(serving=(Served(bytes(8), 1000),))
    mine.change(LocalChanged(serving=(Served(bytes(8), 1200),)), 200.0)
    assert mine.due_at == NEVER
    mine.change(LocalChanged(serving=(Served(bytes(8), 1300),)), 200.0)
    assert mine.due_at == 200.0


def test_many_language_models_fit_without_their_times_for_each_token() -> None:
    """Longer records would be refused by all others."""
    models = [Served(bytes([n]) * 8, 10**8, False, 10**5, 10**6) for n in range(24)]
    most = 2**32 - 1
    trials = tuple(RolloutProgress(bytes([n]) * 8, Stage.TRYING, most, most, most) for n in range(6))
    mine = own()
    for count, is_told in ((3, True), (24, False)):
        mine.change(LocalChanged(serving=tuple(models[:count]), trials=trials), 200.0)
        mine.publish(200.0)
        assert len(mine.signed.body) <= RUMOR_BYTES_MAX
        assert {served.answer_token_us > 0 for served in mine.record.serving} == {is_told}
        assert mine.record.serving[-1].service_us == 10**8


def test_a_refutation_raises_the_incarnation_beyond_every_sequence_used() -> None:
    mine = own()
    mine.change(LocalChanged(capacity=2.0), 200.0)
    mine.publish(200.0)
    mine.refute(BOOT, 201.0)
    assert mine.record.incarnation == mine.record.sequence == BOOT + 2


def test_a_refutation_carries_waiting_changes() -> None:
    mine = own()
    mine.change(LocalChanged(capacity=7.0), 100.05)
    mine.refute(BOOT, 100.1)
    assert mine.record.capacity == 7.0
    assert mine.due_at == NEVER


def test_goodbye_is_the_newest_incarnation() -> None:
    mine = own()
    mine.leave(200.0)
    assert mine.record.status == "left"
    assert mine.record.incarnation == mine.record.sequence > BOOT


@pytest.mark.parametrize("count", [0, 1, 12, 24, 25, 500])
def test_the_longest_record_fits_and_its_models_become_known(count) -> None:
    most = 2**32 - 1
    first = record(
        "me",
        most << 30,
        endpoint=Endpoint("f" * 45, 65_535, 65_535),
        load=0.1,
        capacity=0.1,
        boot_epoch=most,
        status="draining",
        coordinate=bytes(32),
        mark=bytes(8),
        closed=255,
        is_metered=True,
        sends_alerts=True,
        features=65_535,
        level=most,
        incarnation=most << 30,
        minor=most,
        public_url="x" * limits.PUBLIC_URL_CHARS_MAX,
        relay_in=("x" * limits.RELAY_PLACE_CHARS_MAX,) * limits.RELAY_PLACES_MAX,
    )
    trial = RolloutProgress(bytes(8), Stage.TRYING, most, most, most, FailedCheck.ERRORS, is_up=True)
    models = tuple(Served(n.to_bytes(8), 10**10, False, 10**5, 10**6) for n in range(count))
    mine = OwnRecord(first, Notary(site("me")), Settings.lan(), 0.0)
    other = Roster(site("other"), Notary(site("other")), Settings.lan(), [])
    longest = LocalChanged(
        addresses=(Address("x" * 64, 65_535),) * limits.ADDRESSES_MAX,
        homes=(site("a"), site("b")),
        trials=(trial,) * limits.TRIALS_PER_RECORD_MAX,
        settings=bytes(limits.SETTINGS_PER_SITE_MAX * limits.SETTINGS_PROGRESS_BYTES),
    )
    shortest = LocalChanged(addresses=(), homes=(), trials=())
    steps = [(longest, models), (longest, models[1:]), (shortest, models), (longest, models)]
    for change, serving in steps:
        mine.change(change, 1.0)
        mine.change(LocalChanged(serving=serving), 1.0)
        mine.publish(1.0)
        arrived = STATEMENTS.unpack(mine.signed.body, RUMOR_BYTES_MAX)
        assert arrived.public_url == first.public_url or change is longest
        assert other.take_record(arrived, mine.signed, 1.0) is StatementResult.NEWS
        assert other.take_inventory(site("me"), mine.inventory.packed, is_its_own=False)
        assert other.views[site("me")].ready == {served.key for served in serving}

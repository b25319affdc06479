"""Each reader of a state file reports damage, and keeps what the file has protected."""

import os
import sqlite3
from contextlib import closing

import pytest

from agent.config.admitted_sites import admits
from agent.drivers.database.audit_write_ahead_journal import read_journal
from agent.drivers.datasets.labelled_residency import MARKS, is_outdated
from agent.drivers.system.machine_file import LastMachine, read_last_machine, write_last_machine
from agent.drivers.telemetry.recent_log import keep_origins, withheld_until
from agent.features.learning.drivers.open_erasures import OpenErasure, OpenErasures
from agent.features.learning.drivers.sample_store import Sample, SampleStore, read_origins
from agent.features.streams.drivers.totals_store import Batch, DamagedTotals, TotalsStore
from agent.features.streams.logic.totals import Series, Totals
from agent.features.streams.workers.known_devices import KnownDevices
from agent.features.streams.workers.stopped_streams import StoppedStreams
from agent.foundation.errors import Corruption
from agent.installer.version_folders import VersionFolders
from agent.logic.training.origin_policy import ANYONE
from agent.logic.training.trainer_messages import LocalData
from agent.logic.upgrades.version_switch import StoreJournal
from agent.wire.installer_messages import Journal
from agent.wire.origin import Origin
from agent.workers.data.job_rows import RowsGone, read_rows
from tests.unit.damaged_files import each_damage, spoil
from tests.unit.features.learning.drivers.test_erasure_record import backed_up, restore
from tests.unit.features.learning.workers.test_collector import written
from tests.unit.features.learning.workers.test_forgetting import visit
from tests.unit.features.learning.workers.test_pending_feedback import Site


def alter(path, statement):
    with closing(sqlite3.connect(path)) as database:
        database.executescript(statement)


@each_damage
async def test_damaged_marks_keep_jobs_away_until_the_samples_are_sorted_out(tmp_path, damage):
    site = Site(tmp_path, residency=("DE",))
    await visit(site, "free", {"age": 1})
    await visit(site, "bound", {"age": 2}, residency=("DE",))
    assert len(written(site.collector)) == 2
    spoil(tmp_path / MARKS, damage)
    assert is_outdated(tmp_path / "labelled", ())
    site = Site(tmp_path)
    site.collector.is_in_training = True
    assert [row["age"] for row in written(site.collector)] == [1]
    assert not is_outdated(tmp_path / "labelled", ())


async def test_the_empty_marks_of_an_earlier_release_go_without_an_error_or_a_loss(tmp_path, caplog):
    site = Site(tmp_path)
    await visit(site, "free", {"age": 1})
    rows = written(site.collector)
    (tmp_path / MARKS).touch()
    assert written(Site(tmp_path).collector) == rows
    assert not is_outdated(tmp_path / "labelled", ())
    assert not caplog.text


@each_damage
def test_damaged_open_erasures_are_neither_taken_for_none_nor_overwritten(tmp_path, damage):
    erasures = OpenErasures(tmp_path)
    erasures.update(OpenErasure("1", "salt"), is_open=True)
    spoil(tmp_path / "open-erasures.json", damage)
    with pytest.raises(Corruption, match="open-erasures"):
        erasures.update(OpenErasure("2", "salt"), is_open=True)
    with pytest.raises(Corruption, match="open-erasures"):
        erasures.find(("visits", "zelda"))


def test_an_open_erasure_without_its_person_is_damage(tmp_path):
    erasures = OpenErasures(tmp_path)
    erasures.update(OpenErasure("1", "salt", person=None), is_open=True)
    with pytest.raises(Corruption):
        erasures.find(("visits", "zelda"))


@each_damage
async def test_a_damaged_record_of_erasures_locks_restored_samples(tmp_path, caplog, damage):
    await backed_up(tmp_path)
    spoil(tmp_path / "erasures/d.json", damage)
    assert restore(tmp_path) == {"d": None}
    assert "d.json" in caplog.text


@each_damage
def test_damaged_origins_keep_the_log_closed(tmp_path, caplog, damage):
    log = tmp_path / "recent.log"
    keep_origins(log, [Origin("source", "door", ("DE",))], 100.0)
    spoil(tmp_path / "recent.log.origins", damage)
    assert withheld_until(log, ANYONE, ()) > 200
    keep_origins(log, [], 200.0)
    assert withheld_until(log, ANYONE, ()) == 200
    assert "recent.log.origins" in caplog.text


@each_damage
def test_a_folder_with_a_damaged_machine_file_may_be_a_copy(tmp_path, damage):
    path = tmp_path / "machine"
    assert not read_last_machine(path).is_other(["b"])
    write_last_machine(path, LastMachine(("a",)))
    spoil(path, damage)
    assert read_last_machine(path).is_other(["b"])


@each_damage
def test_a_damaged_list_of_admitted_sites_admits_no_former_name(tmp_path, caplog, damage):
    assert admits(tmp_path, ["hub"], "id", "hub", ())
    spoil(tmp_path / "admitted_sites.json", damage)
    assert not admits(tmp_path, ["hub"], "id", "renamed", ())
    assert "admitted_sites.json" in caplog.text


@each_damage
def test_a_damaged_list_of_devices_is_logged(tmp_path, caplog, damage):
    path = tmp_path / "devices.json"
    path.write_text('{"source": {"pump": null}}')
    spoil(path, damage)
    KnownDevices(path)
    assert "devices.json" in caplog.text


@each_damage
def test_a_damaged_list_of_stopped_streams_is_logged(tmp_path, caplog, damage):
    path = tmp_path / "stopped.json"
    path.write_text('[["condition", "pumps", 1700000000.0, [7]]]')
    spoil(path, damage)
    StoppedStreams(path).read()
    assert "stopped.json" in caplog.text


@each_damage
def test_the_installer_logs_a_damaged_journal(tmp_path, caplog, damage):
    folders = VersionFolders(tmp_path)
    folders.store(StoreJournal(Journal()))
    spoil(tmp_path / "upgrade.journal", damage)
    assert folders.journal() == Journal()
    assert "upgrade.journal" in caplog.text


def test_a_cut_audit_journal_is_logged(tmp_path, caplog):
    (tmp_path / "audit.journal").touch()
    assert read_journal(tmp_path / "audit.journal") == []
    assert "too short" in caplog.text


def test_an_empty_list_of_rows_does_not_let_a_job_choose_its_rows_again(tmp_path):
    with (tmp_path / "rows").open("w+b") as kept, pytest.raises(RowsGone, match="damaged"):
        read_rows(LocalData("rows.csv", "", 0.3), [-1, kept.fileno()])


def test_an_emptied_store_of_samples_is_refused_and_keeps_its_pictures(tmp_path):
    (tmp_path / "samples.db").touch()  # as after a kill during its creation
    with closing(SampleStore(tmp_path)) as store:
        store.add(Sample("a", 0.0, "random", file="a.png"), b"picture")
    os.truncate(tmp_path / "samples.db", 0)
    with pytest.raises(sqlite3.DatabaseError, match="empty"):
        SampleStore(tmp_path)
    assert (tmp_path / "pictures/a.png").exists()


@pytest.mark.parametrize("text", ["{}", "[{", '[{"kind": "request", "name": "", "residency": ""}]'])
def test_a_sample_with_a_damaged_origin_is_not_unrestricted(tmp_path, text):
    with closing(SampleStore(tmp_path)) as store:
        store.add(Sample("a", 0.0, "random", derives_from=(Origin("request", "", ("DE",)),)))
    alter(tmp_path / "samples.db", f"update provenance set derives_from = '{text}'")
    with pytest.raises(sqlite3.DatabaseError, match="damaged"):
        read_origins(tmp_path)


def test_totals_that_have_lost_their_residency_do_not_pass_as_allowed(tmp_path):
    with closing(TotalsStore(tmp_path / "totals.db")) as store:
        store.add([Batch({Series("people", "door", "line", "in"): Totals()}, ["DE"])])
        alter(tmp_path / "totals.db", "DELETE FROM labels")
        with pytest.raises(DamagedTotals):
            store.keep_only(lambda residency: "FR" in residency)

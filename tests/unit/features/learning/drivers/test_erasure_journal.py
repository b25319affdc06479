"""The journal finds in a backup what an erasure has meant, and knows when it cannot."""

import shutil
from dataclasses import replace

import pytest

from agent.features.learning.drivers import erasure_journal
from agent.features.learning.drivers.erasure_journal import (
    Entry,
    Journal,
    hash_person,
    journal_path,
    read_journal,
    write_journal,
)
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.workers.forgetting import Forgetting
from agent.foundation.errors import Corruption
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.features.learning.drivers.test_erasure_record import backed_up, restore, restore_beside, started
from tests.unit.features.learning.workers.test_forgetting import forget, visit


async def journal_of(site, conditions):
    report = await Forgetting(site.collector, site.recent, conditions).run([site.collector], is_trial=True)
    return unpack(Journal, bytes.fromhex(report["journal"]))


@pytest.mark.parametrize(
    "conditions",
    [
        {"person": "secret"},
        {"person": "P-08", "similar": "erase"},
        {"person": "Secret", "request": "new"},
        {"where": ["age", ["2.0", "3"]]},
        {"request": "batch"},
        {"labeller": "application"},
        {"since": 5},
        {"all": True},
    ],
)
async def test_the_journal_finds_exactly_the_erased_samples_and_no_later_ones(tmp_path, conditions):
    site = await backed_up(tmp_path)
    backup = [replace(sample, label=None, labeller=None) for sample in site.store.samples()]
    journal = await journal_of(site, conditions)
    assert (await forget(site, **conditions))["forgotten"]
    erased = [sample for sample in backup if sample.id not in site.store.ids()]
    later = [replace(sample, id="later", at=sample.at + 600) for sample in backup]
    assert journal.find_erased(backup + later, site.collector.name, "patient") == erased
    assert b"secret" not in pack(journal).lower()


@pytest.mark.parametrize("conditions", [{"person": "P8"}, {"where": ["age", ["2.0"]]}, {"request": "new"}])
async def test_the_journal_finds_samples_that_only_the_backup_still_had(tmp_path, conditions):
    site = await backed_up(tmp_path)
    site.store.remove(backup := [*site.store.samples()])
    journal = await journal_of(site, conditions)
    assert len(journal.find_erased(backup, site.collector.name, "patient")) == 1
    staff = [replace(sample, keys=replace(sample.keys, field="employee"), cells={"age": 2}) for sample in backup]
    assert journal.find_erased(staff, "staff", "employee") == []


def test_a_journal_vouches_only_for_its_eras_and_for_the_time_since_it_overflowed(monkeypatch):
    journal = Journal(("now",), unconfirmed_eras=("heard",))
    assert [journal.covers([(era, 5.0)]) for era in ("now", "heard", "")] == [True, False, False]
    monkeypatch.setattr(erasure_journal, "JOURNAL_BYTES_MAX", 20)
    journal = journal.merge(Journal(entries=(Entry(6.0), Entry(9.0))))
    assert [journal.covers([("now", at)]) for at in (5.0, 7.0)] == [False, True]


def test_a_changed_hash_is_damage(tmp_path):
    write_journal(tmp_path, journal := Journal(("now",), (Entry(1.0, (b"12345678",)),)))
    assert read_journal(tmp_path) == journal
    file = journal_path(tmp_path)
    file.write_bytes(file.read_bytes().replace(b"1234", b"1235"))
    with pytest.raises(Corruption):
        read_journal(tmp_path)


async def test_a_second_backup_adds_the_samples_and_labels_that_the_first_lacked(tmp_path):
    site = await backed_up(tmp_path)
    await visit(site, "later", {"patient": "P9", "age": 4})
    await site.report("new", "yes")
    newer = (tmp_path / "samples/d/samples.db").read_bytes()
    shutil.rmtree(tmp_path / "erasures")
    restore(tmp_path)
    started(tmp_path).collector.release()
    (tmp_path / "backup/d/samples.db").write_bytes(newer)
    assert restore_beside(tmp_path) == {"d": None}
    assert started(tmp_path).store.counts()["labelled"] == 4


def test_an_order_that_was_carried_out_again_on_an_empty_disk_spares_the_samples_since_its_first_time():
    first = Entry(100.0, (hash_person("Anna"),), order=b"order")
    again = Journal(entries=(replace(first, at=300.0), replace(first, at=300.0, order=b"", attempted=b"order")))
    samples = [Sample(str(at), at, "random", cells={"patient": "Anna"}) for at in (50.0, 200.0)]
    assert again.find_erased(samples, "visits", "patient") == samples
    assert again.merge(Journal(entries=(first,))).find_erased(samples, "visits", "patient") == samples[:1]

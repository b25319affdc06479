"""A restoration repeats the erasures since the backup, or locks the samples."""

import shutil
from unittest.mock import AsyncMock

import pytest

from agent.features.learning.daemon.sample_backups import restore_samples
from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.teacher import Teacher
from tests.unit.features.learning.workers.test_collector import written
from tests.unit.features.learning.workers.test_forgetting import forget, visit
from tests.unit.features.learning.workers.test_pending_feedback import Site


def started(state):
    site = Site(state / "samples/d", person="patient", teacher="big", samples_per_day=1_000_000)
    site.collector = Collector(site.collector.terms, site.store.folder, erasures=ErasureRecord(state / "samples", "d"))
    site.store = site.collector.store
    return site


async def backed_up(state):
    site = started(state)
    await visit(site, "new", {"patient": "Secret", "age": 3}, is_labelled=False)
    await visit(site, "batch", {"patient": "Secret", "age": 1}, {"patient": "P8", "age": 2})
    (state / "backup/d").mkdir(parents=True)
    shutil.copy(state / "samples/d/samples.db", state / "backup/d")
    return site


def restore(state):
    shutil.rmtree(state / "samples")
    return restore_samples(shutil.copytree(state / "backup", state / "staged", dirs_exist_ok=True), state / "samples")


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_forgotten_person_does_not_come_back(tmp_path, has_expired):
    site = await backed_up(tmp_path)
    site.store.remove([row for row in site.store.samples() if has_expired and row.keys.persons == ["Secret"]])
    await forget(started(tmp_path), person="Secret")
    assert "Secret" not in (tmp_path / "erasures/d.json").read_text()
    for _ in range(2):
        assert restore(tmp_path) == {"d": 2}
        site = started(tmp_path)
        assert [row["patient"] for row in written(site.collector)] == ["P8"]
        assert not site.has(b"Secret")


async def test_all_samples_come_back_unless_the_data_set_was_forgotten(tmp_path):
    await backed_up(tmp_path)
    assert restore(tmp_path) == {"d": 0}
    with ErasureRecord(tmp_path / "samples", "d").erasing(None):
        pass
    assert restore(tmp_path) == {"d": 3}


@pytest.mark.parametrize("mishap", ["empty disk", "started anew", "crash while erasing"])
async def test_samples_are_locked_if_an_erasure_may_be_unknown(tmp_path, mishap):
    site = await backed_up(tmp_path)
    if mishap == "empty disk":
        shutil.rmtree(tmp_path / "erasures")
    elif mishap == "started anew":
        shutil.rmtree(tmp_path / "samples")
        started(tmp_path)
    else:
        with pytest.raises(SystemExit), ErasureRecord(tmp_path / "samples", "d").erasing(site.store):
            raise SystemExit
    for _ in range(2):
        assert restore(tmp_path) == {"d": None}
        collector = started(tmp_path).collector
    await Teacher(collector, models := AsyncMock()).label_next()
    assert written(collector) == [*collector.weigh_labelled()] == models.mock_calls == []
    collector.release()
    assert len(written(collector)) == 2


def restore_beside(state):
    return restore_samples(shutil.copytree(state / "backup", state / "staged", dirs_exist_ok=True), state / "samples")


@pytest.mark.parametrize("lost", [("samples", "erasures"), ("samples",)])
async def test_a_backup_adds_its_samples_once_to_those_from_after_a_loss(tmp_path, lost):
    await backed_up(tmp_path)
    for folder in lost:
        shutil.rmtree(tmp_path / folder)
    await visit(started(tmp_path), "later", {"patient": "P9", "age": 4})

    assert restore_beside(tmp_path) == {"d": None}
    site = started(tmp_path)
    assert written(site.collector) == []
    await forget(site, person="Secret")
    site.collector.release()
    assert restore_beside(tmp_path) == {}
    site = started(tmp_path)
    assert sorted(row["patient"] for row in written(site.collector)) == ["P8", "P9"]
    assert not site.has(b"Secret")


@pytest.mark.parametrize("erasure", ["person", "all", "crash"])
async def test_a_backup_adds_nothing_to_a_data_set_that_has_gone_on_since(tmp_path, erasure):
    site = await backed_up(tmp_path)
    await forget(site, person="Secret")
    if erasure == "all":
        with ErasureRecord(tmp_path / "samples", "d").erasing(None):
            shutil.rmtree(tmp_path / "samples")
    elif erasure == "crash":
        shutil.rmtree(tmp_path / "erasures")
    started(tmp_path)
    assert restore_beside(tmp_path) == {}
    assert not started(tmp_path).has(b"Secret")

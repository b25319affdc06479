"""Samples expire after their data set has left the settings."""

from contextlib import closing

import pytest

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.learning_messages import LearningSettings
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.removed_datasets import expire, open_removed
from tests.unit.features.learning.workers.test_forgetting import visit
from tests.unit.features.learning.workers.test_pending_feedback import Site


@pytest.mark.parametrize(("has_terms", "left_by_day"), [(True, {1: 2, 3: 1, 10: 0}), (False, {40: 2, 71: 1, 366: 0})])
async def test_the_last_terms_apply_or_else_the_defaults_after_a_month(tmp_path, has_terms, left_by_day):
    site = Site(tmp_path / "samples/d", person="patient", samples_per_day=1_000_000, unlabelled_days=2, labelled_days=9)
    await visit(site, "first", {"patient": "P1", "age": 1})
    await visit(site, "second", {"patient": "P2", "age": 2}, is_labelled=False)
    if has_terms:
        site.collector.note_terms("era")
    settings = LearningSettings("", "", str(tmp_path / "samples"), "", 0, ())
    for day, left in left_by_day.items():
        now = wall_s() + day * DAY_S
        with closing(open_removed("d", settings, now)) as collector:
            expire(collector, now)
            assert (collector.store.count, collector.terms.person) == (left, "patient")
    assert not site.store.folder.exists()

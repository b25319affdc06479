"""Opens the samples of data sets that have left the settings, with the terms under which they were collected."""

import shutil
from contextlib import closing
from dataclasses import fields
from pathlib import Path
from typing import Final

from agent.features.learning.drivers.erasure_record import ErasureRecord
from agent.features.learning.drivers.sample_store import TERMS, WAITING, SampleStore
from agent.features.learning.logic.learning_messages import LearningSettings
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.former_limits import FORMER_LIMITS
from agent.wire.internal.collected_data import CollectionTerms

GRACE_DAYS: Final = 30
"""Earlier releases stored no terms. The operator gets this long to object before the default ones apply."""
_EXPIRES_FROM: Final = "expires from"


def open_removed(name: str, settings: LearningSettings, unix_s: float) -> Collector:
    """Return the data set, which the caller closes. Raises as ``Collector``."""
    samples_dir = Path(settings.samples_dir)
    with closing(SampleStore(samples_dir / name)) as store:
        terms = _read_terms(store, name, unix_s)
    collector = Collector(terms, samples_dir / name, erasures=ErasureRecord(samples_dir, name))
    collector.note_terms(settings.era)
    return collector


def expire(collector: Collector, unix_s: float) -> None:
    """Delete what is too old, and the folder with the last sample."""
    store, waiting, terms = collector.store, collector.waiting, collector.terms
    if unix_s < (store.fact(_EXPIRES_FROM) or 0):
        return
    collector.tidy(unix_s)
    if waiting:
        days = max([terms.feedback_days, *(limits.feedback_days for limits in collector.former_limits)])
        waiting.remove(waiting.expired(unix_s - DAY_S * days, unix_s - DAY_S * terms.labelled_days))
    if not (store.count or (waiting and waiting.count)):
        shutil.rmtree(store.folder)


def _read_terms(store: SampleStore, name: str, unix_s: float) -> CollectionTerms:
    stored = store.fact(TERMS)
    if stored is None:
        store.set_fact(_EXPIRES_FROM, unix_s + GRACE_DAYS * DAY_S)
        stored = {
            "model": (store.fact("model") or {}).get("name", name),
            "person": next((sample.keys.field for sample in store.samples() if sample.keys.field), ""),
            "samples_max": store.count,
            "disk_mib": 2 * (store.bytes >> 20) + 2,  # waiting rows may take half
        }
    # No job reads it now, so the copy for jobs goes.
    stored |= {"name": name, "train_on_samples": False}
    if (store.folder / WAITING).exists() and not (stored.get("feedback_days") or store.fact(FORMER_LIMITS)):
        stored["feedback_days"] = GRACE_DAYS
    known = {field.name: stored[field.name] for field in fields(CollectionTerms) if field.name in stored}
    for key in ("classes", "residency"):
        known[key] = tuple(known.get(key, ()))
    return CollectionTerms(**known)

"""Tells scheduled backups which samples there are, and where they may go. Encryption does not lift a residency."""

import asyncio
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from agent.daemon.core.feature_interface import Core
from agent.features.learning.daemon.sample_moves import forbidden_samples
from agent.features.learning.drivers.sample_store import BEGUN_EMPTY, FILE_NAME, is_damaged, read_fact, read_origins
from agent.foundation.countries import folded
from agent.foundation.errors import StoreFault
from agent.logic.identity.claims import is_name
from agent.logic.training.origin_policy import may_be_in
from agent.wire.backup_messages import SampleSet


def list_sample_sets(samples_dir: Path) -> tuple[list[SampleSet], list[str]]:
    """Return the data sets that have an intact store of samples, and the names of those with a damaged one. Blocks."""
    found = []
    damaged = []
    for folder in sorted(file.parent for file in samples_dir.glob(f"*/{FILE_NAME}") if is_name(file.parent.name)):
        with _reading_samples(folder.name):
            if is_damaged(folder):
                damaged.append(folder.name)
            else:
                found.append(SampleSet(folder.name, str(read_fact(folder, BEGUN_EMPTY) or "")))
    return found, damaged


async def select_places(core: Core, dataset: str, places: Collection[str]) -> set[str]:
    """Return those of ``places`` to which a move of the site could take all samples of the data set."""
    folder = core.settings.samples_dir / dataset
    with _reading_samples(dataset):
        origins, has_unknown = await asyncio.to_thread(read_origins, folder)
    part = core.settings.datasets.get(dataset)

    def may_cross_to(place: str) -> bool:
        if has_unknown and not (part and part.residency):
            return False
        return all(forbidden != folder for forbidden, _ in forbidden_samples(core, place))

    here = folded(core.site.identity.claims.jurisdiction)
    allowed = (place for place in places if may_be_in(place, origins, core.site.trust.groups))
    return {place for place in allowed if folded(place) == here or may_cross_to(place)}


@contextmanager
def _reading_samples(dataset: str) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        mend = "see docs/operate/recover.md"
        raise StoreFault(f"the samples of {dataset} cannot be read", why=str(error), mend=mend) from error

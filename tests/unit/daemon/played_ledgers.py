"""Privacy ledgers without a site around them."""

from collections.abc import Mapping, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

from agent.config.sections.datasets import DatasetSection
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.foundation.errors import StoreFault
from agent.wire.catalog_documents import Job


class PlayedStore:
    def __init__(self) -> None:
        self.is_full = False

    async def commit(self, _: object) -> None:
        if self.is_full:
            raise StoreFault("the disk is full")


def played_ledgers(
    datasets: Mapping[str, DatasetSection],
    store: Any = None,
    open_jobs: Sequence[Job] = (),
    signed_s: Mapping[str, float] | None = None,
    **more: bool,
) -> PrivacyLedgers:
    """A job without an entry in ``signed_s`` was signed a moment ago."""
    signed = signed_s or {}
    jobs: Any = SimpleNamespace(
        machines={job.id: SimpleNamespace(job=job, is_over=False) for job in open_jobs},
        whole_of=lambda job: job,
        is_whole=lambda _: True,
        barred_because="",
    )
    return PrivacyLedgers(
        store or PlayedStore(), jobs, datasets, Random(1), lambda job: signed.get(job, wall_s()), **more
    )

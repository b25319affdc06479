"""The protections that the machines of jobs can give. A feature brings a subclass under ``machines``."""

from collections.abc import Callable
from typing import Final, NamedTuple

from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.rounds.sharded_averaging import RangeWorker
from agent.logic.federation.rounds.sum_interfaces import SiteSums, SumCollector, SumListener
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register import Register
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE, needs_privacy
from agent.wire.catalog_documents import Job


class SumLinks(NamedTuple):
    """What a site's secure sums use of the job's machine."""

    boot_epoch: int
    sources: Callable[[], tuple[SiteId, ...]]
    """Returns the sites that may have the job's blobs."""
    look: Callable[[float], None]
    """Reads the register."""
    gave_up_on: Callable[[], Digest | None]
    """See ``NoticeReply``."""


class JobProtections:
    """Has no protection, and so refuses the jobs that need one."""

    def refusal(self, job: Job) -> str:
        """Why this site neither trains nor aggregates the job; empty if it has what the job needs."""
        return NO_PRIVACY_FEATURE if needs_privacy(job) else ""

    def metrics_noise(self, _job: Job, /) -> float:
        """The deviation of the noise on each count of a site's evaluation; 0 if there is none.

        Raises:
            UsageError: no noise is enough for the job's epsilon.
        """
        return 0.0

    def make_sums(self, _env: JobEnv, _links: SumLinks, /) -> SiteSums:
        """Return this site's part in the job's secure sums."""
        return SiteSums()

    def make_collector(
        self,
        _env: JobEnv,
        _register: Register,
        _blob_pins: BlobPins,
        _range_worker: RangeWorker,
        _own: SiteSums,
        _listener: SumListener,
        /,
    ) -> SumCollector:
        """Return an aggregator's part in them."""
        return SumCollector()


NO_PROTECTIONS: Final = JobProtections()

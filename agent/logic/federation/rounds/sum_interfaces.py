"""What a job's machine asks of secure sums. The feature ``privacy`` has the subclasses that run them.

These classes themselves serve the jobs without secure sums: they agree to nothing, and store nothing.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.events import Masked, SharesOpened, Unmasked, WorkFailed
from agent.logic.federation.state.job_register_transitions import Change, JobValue, LeftOut
from agent.logic.federation.state.sum_memory import OwnVector, StoredSums
from agent.logic.federation.state.sum_results import Stall, SumOutcome
from agent.wire.data_report import DataCheck
from agent.wire.mesh_calls import Declined, Reply
from agent.wire.secure_sum_messages import SumCall, SumKey

NO_SUMS = "this site runs no secure aggregation for the job"

Then = Callable[[Reply, float], None]


class SiteSums:
    """One site's part in the secure sums of a job."""

    @property
    def open_round(self) -> int:
        """The round of the next sum; after the last round, that of the final metrics."""
        return 0

    @property
    def cohort_min(self) -> int:
        """The fewest sites with which a sum can succeed; 0 without sums."""
        return 0

    @property
    def kept(self) -> set[Digest]:
        """Blobs that the open sum needs here."""
        return set()

    @property
    def masked(self) -> tuple[Digest, ...]:
        """The blobs of this site's masked update in the open sum."""
        return ()

    def restore(self, stored: StoredSums | None, *, is_barred: bool) -> None:
        """Go on from the database. ``is_barred``: it may be a backup or a copy, which has missed later promises."""

    def leave(self) -> None:
        """Drop out of the open sum: this site has turned out to be a backup or a copy."""

    def keep(self, vector: OwnVector) -> None:
        """The driver keeps this vector."""

    def keeps(self, _round: int, _base: Digest, /) -> bool:
        """Whether a vector is kept for that sum."""
        return False

    def offer(self) -> SumKey | None:
        """The signed key of the vector that is kept."""
        return None

    def is_signed(self, _round: int, _base: Digest, _key: SumKey, /) -> bool:
        """Whether the site of the key has offered it for that sum."""
        return False

    def has_same_terms(self, _key: SumKey, /) -> bool:
        """Whether the site of the key runs the job on this site's terms."""
        return False

    def moved(self, value: JobValue, now: float) -> None:
        """The register holds ``value``."""

    def end(self, now: float) -> None:
        """The job is over."""

    def called(self, _sender: SiteId, _call: SumCall, then: Then, now: float, /) -> None:
        """Answer a call through ``then``, at once or when the driver is done."""
        then(Declined(NO_SUMS), now)

    def blob_arrived(self, digest: Digest, now: float, /) -> None:
        """A blob is here."""

    def blob_missing(self, digest: Digest, now: float, /) -> None:
        """A blob could not be fetched."""

    def done(self, event: Masked | SharesOpened, now: float) -> None:
        """The driver has done a step."""

    def work_failed(self, event: WorkFailed, now: float) -> None:
        """Some work of the job has failed."""


class SumListener(Protocol):
    """The aggregator, as its sum sees it."""

    def sum_advanced(self, blobs: tuple[Digest, ...], change: Change, now: float) -> None:
        """Have the committee keep the blobs, then commit the next step."""
        ...

    def sum_ended(self, outcome: SumOutcome, now: float) -> None:
        """The sum is opened."""
        ...

    def sum_stalled(self, stall: Stall, now: float) -> None:
        """Give the sum up, or let it wait; this is repeated while it lacks sites."""
        ...

    def participants_counted(self, now: float) -> None:
        """``SumCollector.survivors_min`` has a result."""
        ...


class SumCollector:
    """The aggregator's part in the secure sums of one epoch."""

    @property
    def waiting_for(self) -> str:
        """What is missing, for people; empty if the aggregator is at work itself."""
        return NO_SUMS

    def survivors_min(self, _sites: Collection[SiteId], _round: int, _base: Digest, _now: float, /) -> int | None:
        """The fewest sites that a sum of these must hold; None while that is not known."""
        return None

    def passed_over(self) -> list[SiteId]:
        """The sites that belong into that sum, and that it lacks."""
        return []

    def open(
        self,
        value: JobValue,
        keys: Iterable[SumKey],
        now: float,
        left_out: tuple[LeftOut, ...] = (),
        data: DataCheck | None = None,
        *,
        is_personal: bool = False,
    ) -> None:
        """Commit the cohort of the sum that follows ``value``; the other arguments as in ``CohortRecord``."""

    def begin(self, value: JobValue, now: float) -> None:
        """Go on with the sum that ``value`` names."""

    def stop(self) -> None:
        """Drop the step that is under way."""

    def resigned_because(self, _now: float, _out_of_reach_s: float, /) -> str:
        """Why another site should take over the sum that the register names."""
        return NO_SUMS

    def work_done(self, _token: int, _digest: Digest, _now: float, /) -> bool:
        """Take a result of the driver; return False if it is not wanted."""
        return False

    def unmasked(self, _event: Unmasked, _now: float, /) -> bool:
        """End the sum; return False if the result is not wanted."""
        return False

    def work_failed(self, token: int, reason: str, culprits: tuple[Digest, ...], now: float) -> None:
        """Some work of the job has failed."""

    def blob_read(self, digest: Digest, data: bytes, now: float) -> None:
        """A small blob was read."""

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """A blob is here."""

    def blob_missing(self, digest: Digest, now: float) -> None:
        """A blob could not be fetched."""

    def view_changed(self, now: float) -> None:
        """The set of living sites has changed."""

    def woke(self, now: float) -> None:
        """Do what is due."""

    def wake_at(self) -> float:
        """When something is due next."""
        return NEVER

"""What a secure sum tells the round that it is for: its cohort, and how it has ended."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.federation.state.events import Unmasked
from agent.logic.federation.state.job_register_transitions import (
    LEFT_OUT_MAX,
    Contribution,
    LeftOut,
    Metrics,
    blob_digest,
)
from agent.logic.federation.state.metric_averaging import combine_metrics, finite
from agent.logic.training.built_in_metrics import metrics_from
from agent.wire.data_report import DataCheck
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import AtMost
from agent.wire.secure_sum_messages import SumCohort

METRICS_MAX = 16
"""As ``agent.wire.mesh_calls.Metrics``."""


class CohortRecord(Struct):
    """A cohort, and what else its aggregator knew of the round; a blob that the register names."""

    cohort: SumCohort
    left_out: Annotated[tuple[LeftOut, ...], AtMost(LEFT_OUT_MAX)] = ()
    data: DataCheck | None = None
    is_personal: bool = False
    """The final metrics depend on tensors that stay at the sites."""


class SumOutcome(Struct):
    """A sum that is opened, or one that is given up and has no survivors."""

    record: CohortRecord
    survivors: tuple[SiteId, ...] = ()
    result: Unmasked | None = None
    dropouts: tuple[LeftOut, ...] = ()

    @property
    def entries(self) -> tuple[Contribution, ...]:
        """What a round says of its survivors: a key stands for each update."""
        counted = (key for key in self.record.cohort.keys if key.site in self.survivors)
        return tuple(Contribution(key.site, blob_digest(key.key), key.weight) for key in counted)

    @property
    def left_out(self) -> tuple[LeftOut, ...]:
        """Sites that took part and are not counted."""
        return (*self.dropouts, *self.record.left_out)[:LEFT_OUT_MAX]

    @property
    def counts(self) -> MetricCounts | None:
        """The counts behind the built-in metrics."""
        return None if self.result is None else self.result.counts

    @property
    def metrics(self) -> Metrics:
        """Of all survivors together."""
        own = () if self.result is None else finite(self.result.metrics)
        found = combine_metrics([(0, dict(own), False)], metrics_from(self.counts)).metrics
        return found[:METRICS_MAX]


class Stall(Struct):
    """A sum lacks sites, and has waited for them."""

    reason: str
    is_hopeless: bool
    """The sum will never have enough sites."""
    given_up: SumOutcome
    is_unopened: bool
    """No survivors are named, so no aggregator has asked for shares."""
    is_repeated: bool
    """A recovery has gone back to a sum that may have been opened."""

"""What a job's machine gives to each of its aggregators."""

from collections.abc import Callable

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.evaluation import Evaluator
from agent.logic.federation.rounds.job_protections import JobProtections
from agent.logic.federation.rounds.region_job_bridge import WholeJobLink
from agent.logic.federation.rounds.sharded_averaging import RangeWorker
from agent.logic.federation.rounds.sum_interfaces import SiteSums
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.history import RoundHistory
from agent.logic.federation.state.job_register import Register
from agent.wire.round_results import RoundResult
from agent.wire.training_work import Lease


class SharedParts(Struct):
    """The parts of a job's machine that outlive an aggregator, and that it uses."""

    register: Register
    blob_pins: BlobPins
    history: RoundHistory
    range_worker: RangeWorker
    evaluator: Evaluator
    sums: SiteSums
    protections: JobProtections
    whole_job: WholeJobLink | None = None
    """None if this is not a region's part of a job."""
    sampled: Callable[[int, float], None] = lambda _round, _now: None
    """Tells this site's participant that it has a seat in that round."""
    leased: Callable[[Lease, int, float], None] = lambda _lease, _epoch, _now: None
    """Gives this site's participant its samples of a shared dataset."""
    leases_in_use: Callable[[int, int], tuple[Lease, ...]] = lambda _epoch, _round: ()
    """Returns what this site's participant would reply in ``NoticeReply.leases``."""
    proposed: Callable[[SiteId, RoundResult], None] = lambda _aggregator, _result: None
    """See ``SmallResults.proposed``."""

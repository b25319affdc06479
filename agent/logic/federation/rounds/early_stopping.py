"""When a job with ``patience`` stops before its last round, and which parameters are its result.

Both follow from the register and from the metrics of the round that is being committed, and the stop is part of that
commit. So a successor of the aggregator decides alike.

Sites evaluate a round's parameters when they begin the next round. A job therefore makes one round more than the stop
needs, and that round is evaluated at the end and may still be the best.
"""

from agent.foundation.ids import Digest
from agent.logic.federation.state.job_register_transitions import Evaluation, JobValue, Metrics, better
from agent.wire.catalog_documents import Job

_ANY = Digest(b"")


def has_stalled(job: Job, best: Evaluation | None, round_: int, metrics: Metrics) -> bool:
    """Whether ``patience`` rounds up to ``round_``, which has these ``metrics``, were no better than ``best``.

    A round without the deciding metric, such as one of late updates only, stops no job. Nor does the first
    that lacks some of the best round's rows.
    """
    if not job.patience or best is None or better(None, round_, _ANY, metrics, job.best) is None:
        return False
    is_worse = better(best, round_, _ANY, metrics, job.best, coverage_by=job.coverage_by) is best
    return is_worse and round_ - best.round >= job.patience


def result_of(job: Job, best: Evaluation | None, last: Digest) -> Digest:
    """The parameters that become the job's model: those of the best round if it has ``patience``, else the ``last``."""
    return best.parameters if job.patience and best is not None else last


def evaluation_of_result(job: Job, value: JobValue) -> Evaluation | None:
    """The evaluation of the parameters that ``result_of`` names."""
    return value.best if job.patience and value.best is not None else value.final

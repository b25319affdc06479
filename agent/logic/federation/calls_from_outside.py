"""What a site outside a job's residency is told: how far the job is, but nothing that was measured on its rows."""

from dataclasses import replace

from agent.foundation.errors import Malformed
from agent.logic.federation.state.job_register_transitions import Evaluation, decode, encode_value
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import (
    Call,
    CohortReport,
    CohortRequest,
    Declined,
    Done,
    JobProgressReply,
    JobProgressRequest,
    JobTombstone,
    Notice,
    NoticeReply,
    Read,
    ReadReply,
    Reply,
)

WITHHELD = "withheld outside the job's residency; see atoll job show at a site within it"
REFUSAL = Declined("the job's residency does not allow the calling site; run the command at a site within it")


def is_answered(call: Call) -> bool:
    """Whether such a site may make this call. It may not propose: it would write back a value without metrics."""
    if isinstance(call, Notice):
        return call.evaluate is None and not call.count_for
    return isinstance(call, Read | JobProgressRequest | CohortRequest)


def without_figures(job: Job, reply: Reply) -> Reply:
    """Return the reply as such a site gets it."""
    try:
        match reply:
            case ReadReply(value=value, end=end, committed=committed):
                reply = replace(reply, value=_value(value), end=_value(end), committed=_value(committed), copy=None)
            case JobProgressReply():
                reply = replace(reply, committed=_value(reply.committed))
            case NoticeReply(participates, reason):
                reply = NoticeReply(
                    participates, reason, awaits_approval=reply.awaits_approval, is_queued=reply.is_queued
                )
            case CohortReport() if job.repeat and reply.waiting_for:  # it counts the new rows
                reply = replace(reply, waiting_for=f"rows or sites (details are {WITHHELD})")
            case CohortReport() | Done() | Declined() | JobTombstone():
                pass
            case _:
                reply = REFUSAL
    except Malformed:  # a newer version has written the value
        return REFUSAL
    return reply


def without_reports(reply: Reply) -> Reply:
    """Return what such a site replies to one within the residency, which must not adopt a value without metrics."""
    return replace(reply, end=None, committed=None) if isinstance(reply, ReadReply) else reply


def _value(data: bytes | None) -> bytes | None:
    if (value := decode(data)) is None:
        return None
    reason = value.reason and f"the reason is {WITHHELD}"  # that of a failed export names metrics
    value = replace(value, totals=replace(value.totals, samples=0, tokens=0))
    value = replace(value, cycle=replace(value.cycle, served_metrics=()))
    return encode_value(replace(value, best=_evaluation(value.best), final=_evaluation(value.final), reason=reason))


def _evaluation(whole: Evaluation | None) -> Evaluation | None:
    return None if whole is None else Evaluation(whole.round, whole.parameters, (), findings=whole.findings)

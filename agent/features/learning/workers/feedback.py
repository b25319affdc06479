"""Labels from applications, for kept samples and for requests that wait."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Draft, Sample
from agent.features.learning.logic.labels import Label
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.pending_feedback import RecentRequests
from agent.foundation.errors import Busy, NotFound, UsageError

_FORM: Final = 'send {"id": "ID", "label": LABEL}, or "labels" with one for each row; ID is in Atoll-Request-Id'


class Copies(NamedTuple):
    """The rows of a request, wherever the site has them."""

    kept: list[Sample]
    waiting: list[Sample]
    recent: list[Observation]


class Feedback(NamedTuple):
    """Checked labels for one request."""

    drafts: list[Draft]
    reports: dict[str, Label]
    """By the ids of rows that wait on disk."""
    rows: int


def copies_of(
    collector: Collector, recent: RecentRequests, application: str, request_id: str, digest: str = ""
) -> Copies:
    """Find the rows that feedback may label; with ``digest``, only those of requests with this body."""
    kept, waiting = (
        [row for row in store.of_request(request_id, digest) if row.application == application] if store else []
        for store in (collector.store, collector.waiting)
    )
    if collector.terms.silence:  # a request that has not waited would be labelled only if it is reported
        return Copies([row for row in kept if row.is_settled or row.labeller == "application"], waiting, [])
    seen = (row for row in recent.rows(collector.terms.model, request_id) if row.request.application == application)
    return Copies(kept, waiting, [row for row in seen if digest in ("", row.digest)])


async def checked_feedback(collector: Collector, copies: Copies, labels: Mapping[int, Any]) -> Feedback:
    """Prepare the labels of a request's rows; raises ``UsageError`` if one does not fit."""
    waiting = [row for row in copies.waiting if row.row in labels]
    recent = {row.row: row for row in copies.recent}
    found = {row.row: Draft(row) for row in copies.kept if row.row in labels}
    if collector.waiting and not collector.terms.silence:
        found |= {draft.sample.row: draft for draft in collector.waiting.drafts(waiting)}
    for row in recent.keys() & labels.keys():
        if row in found:  # it would have got this label without the sampler's choice
            found[row] = found[row]._replace(sample=replace(found[row].sample, reason="feedback", weight=1.0))
        else:
            draft = await collector.prepared(recent[row], "feedback")
            # The body is gone if other rows were forgotten.
            found[row] = draft if len(recent) == draft.sample.rows else draft._replace(request=None)
    drafts = [
        Draft(replace(sample, label=collector.checked(sample, labels[row]), labeller="application"), picture, request)
        for row, (sample, picture, request) in sorted(found.items())
    ]
    reports = {row.id: collector.checked(row, labels[row.row]) for row in waiting}
    return Feedback(drafts, reports, len({*found, *(row.row for row in waiting)}))


def store_feedback(collector: Collector, feedback: Sequence[Feedback]) -> int:
    """Store labels, and return how many; raises ``Busy`` if there is room for none."""
    if waiting := collector.waiting:
        with waiting.transaction():
            for name, label in (report for part in feedback for report in part.reports.items()):
                waiting.set_label(name, label, "application", wall_s())
    drafts = [draft for part in feedback for draft in part.drafts]
    count = sum(part.rows for part in feedback) - len(drafts) + len(collector.add(drafts))
    if drafts and not count:
        raise Busy("there is no room for the sample", mend="free disk space at this site, or raise disk_mib")
    return count


async def take_feedback(collector: Collector, recent: RecentRequests, application: str, body: Mapping[str, Any]) -> int:
    """Label the rows of one of this application's requests, and return how many.

    With ``is_check`` in place of labels, only look whether the site has the request.

    Raises:
        NotFound: the request is neither kept nor waiting.
        UsageError: a label does not fit, or the id is that of different requests. Nothing is stored then.
        Busy: there is no room.
    """
    request_id, labels = body.get("id"), body.get("labels", [body.get("label")])
    if isinstance(request_id, str) and body == {"id": request_id, "is_check": True}:
        if not any(copies_of(collector, recent, application, request_id)):
            raise _unknown_request(collector, application, request_id)
        return 0
    is_formed = isinstance(labels, list) and ("label" in body) != ("labels" in body) and "is_check" not in body
    if not (isinstance(request_id, str) and request_id and is_formed and any(label is not None for label in labels)):
        raise UsageError("the feedback needs an id and a label", mend=_FORM)
    copies = copies_of(collector, recent, application, request_id)
    requests = {(row.digest, row.rows) for row in copies.kept + copies.waiting + copies.recent}
    if len(requests) > 1:
        raise UsageError(f"different requests had the id {request_id!r:.80}", mend="give each request its own id")
    for _, rows in requests:
        if rows != len(labels):
            raise UsageError(f"the request had {rows} rows, and the feedback has {len(labels)} labels", mend=_FORM)
    by_row = {row: label for row, label in enumerate(labels) if label is not None}
    try:
        feedback = await checked_feedback(collector, copies, by_row)
    except UsageError:
        collector.refusals.append(wall_s())
        raise
    if not feedback.rows:
        raise _unknown_request(collector, application, request_id)
    return store_feedback(collector, [feedback])


def _unknown_request(collector: Collector, application: str, request_id: str) -> NotFound:
    days = collector.terms.feedback_days
    return NotFound(
        f"this site does not have the request {request_id!r:.80} of application {application!r}",
        why=f"requests wait for {f'{days:g} days, as far as disk_mib has room' if days else 'at most an hour'}",
        mend="send feedback to the site that got the request; for later feedback, raise its feedback_days",
    )

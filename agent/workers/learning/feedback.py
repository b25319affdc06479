"""Labels from applications, for kept samples and for any recent request."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from agent.foundation.errors import Busy, NotFound, UsageError
from agent.workers.learning.collector import Collector
from agent.workers.learning.observations import Observation

RECENT_S: Final = 3600.0
RECENT_BYTES_MAX: Final = 64 << 20
ROW_BYTES, CELL_BYTES = 2048, 160
"""About what Python needs for a row with its answer, and for each of its cells."""
_FORM: Final = 'send {"id": "ID", "label": LABEL}, or "labels" with one for each row; ID is in Atoll-Request-Id'


class RecentRequests:
    """The latest requests of applications, only in memory. Feedback makes a sample of one that was not chosen."""

    def __init__(self) -> None:
        self._requests: deque[tuple[Sequence[Observation], int]] = deque()
        self._bytes = 0

    def add(self, seen: Sequence[Observation]) -> None:
        """Remember the rows of one request."""
        first = seen[0]
        cells = len(first.input) if isinstance(first.input, dict) else 0
        size = 2 * (len(first.request.body) + len(first.request.answer)) + len(seen) * (ROW_BYTES + cells * CELL_BYTES)
        self._requests.append((seen, size))
        self._bytes += size
        self.drop(first.at - RECENT_S)

    def drop(self, before: float) -> None:
        """Forget the requests before this time, and the oldest that exceed the memory."""
        while self._requests and (self._bytes > RECENT_BYTES_MAX or self._requests[0][0][0].at < before):
            self._bytes -= self._requests.popleft()[1]

    def find(self, model: str, application: str, request_id: str) -> list[Observation]:
        """Return the rows of an application's requests with this id."""
        found = (seen for seen, _ in self._requests if request_id in (seen[0].request.id, seen[0].body_id))
        return [
            one
            for seen in found
            for one in seen
            if (one.request.model, one.request.application) == (model, application)
        ]


async def take_feedback(collector: Collector, recent: RecentRequests, application: str, body: Mapping[str, Any]) -> int:
    """Label the rows of one of this application's requests, and return how many.

    Raises:
        NotFound: the request is neither kept nor recent.
        UsageError: a label does not fit, or the id is that of different requests. Nothing is stored then.
        Busy: there is no room.
    """
    request_id, labels = body.get("id"), body.get("labels", [body.get("label")])
    is_formed = isinstance(labels, list) and ("label" in body) != ("labels" in body)
    if not (isinstance(request_id, str) and request_id and is_formed and any(one is not None for one in labels)):
        raise UsageError("the feedback needs an id and a label", mend=_FORM)
    kept = [one for one in collector.store.of_request(request_id) if one.application == application]
    seen = recent.find(collector.terms.model, application, request_id)
    requests = {(one.digest, one.rows) for one in kept} | {(one.digest, one.rows) for one in seen}
    if len(requests) > 1:
        raise UsageError(f"different requests had the id {request_id!r:.80}", mend="give each request its own id")
    for _, rows in requests:
        if rows != len(labels):
            raise UsageError(f"the request had {rows} rows, and the feedback has {len(labels)} labels", mend=_FORM)
    found = {one.row: (one, b"") for one in kept if labels[one.row] is not None}
    for one in seen:
        if labels[one.row] is not None and one.row not in found:
            found[one.row] = await collector.prepared(one, "feedback")
    if not found:
        raise NotFound(
            f"this site does not have the request {request_id!r:.80} of application {application!r}",
            why="requests are remembered for at most an hour, and later only if they were chosen as samples",
            mend="send feedback to the site that got the request; for late feedback, raise samples_per_day",
        )
    labelled = [
        (replace(one, label=collector.checked(one, labels[row]), reason="feedback"), file)
        for row, (one, file) in found.items()
    ]
    if not (count := len(collector.add(labelled))):
        raise Busy("there is no room for the sample", mend="free disk space at this site, or raise disk_mib")
    return count

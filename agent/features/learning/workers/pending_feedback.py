"""Requests that wait for feedback: for an hour in memory, or with ``feedback_days`` in a sample store of their own.

Those in memory move to that store when the site stops, for the rest of their hour.

With ``silence``, a report stays beside its waiting request until the time is up. Reported and silent requests then
become samples together, so the samples never have more than their share of reports.
"""

import math
import shutil
from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

import orjson

from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import WAITING, Draft, Sample, SampleStore
from agent.features.learning.logic.labels import Label
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.former_limits import FORMER_LIMITS, FormerLimits
from agent.features.learning.workers.logged_periods import LoggedLabels
from agent.features.learning.workers.observations import Observation
from agent.foundation.errors import UsageError

RECENT_S: Final = 3600.0
RECENT_DAYS: Final = RECENT_S / DAY_S
RECENT_BYTES_MAX: Final = 64 << 20
ROW_BYTES, CELL_BYTES = 2048, 160
"""About what Python needs for a row with its answer, and for each of its cells."""
SETTLED_ROWS_MAX, SETTLED_BYTES_MAX = 2000, 32 << 20
"""In one step, during which new requests wait."""
HELD_ROWS: Final = 256
"""In one transaction."""


class RecentRequests:
    """The latest requests of applications, only in memory. Feedback makes a sample of one that was not chosen."""

    def __init__(self) -> None:
        self._rows: OrderedDict[Observation, int] = OrderedDict()
        self._by_id: dict[str, set[Observation]] = {}
        self._bytes = 0

    def add(self, seen: Sequence[Observation]) -> None:
        """Remember the rows of one request."""
        first = seen[0]
        cells = len(first.input) if isinstance(first.input, dict) else 0
        size = 2 * (len(first.request.body) + len(first.request.answer)) // len(seen) + ROW_BYTES + cells * CELL_BYTES
        self._rows.update(dict.fromkeys(seen, size))
        for name in {first.request.id, first.body_id} - {""}:
            self._by_id.setdefault(name, set()).update(seen)
        self._bytes += size * len(seen)
        self.drop(first.at - RECENT_S)

    def drop(self, before: float) -> None:
        """Forget the requests before this time, and the oldest that exceed the memory."""
        request = None
        while (row := next(iter(self._rows), None)) and (
            self._bytes > RECENT_BYTES_MAX or row.at < before or row.request is request
        ):
            request = row.request
            self.remove([row])

    def remove(self, rows: Collection[Observation]) -> None:
        """Forget these rows."""
        for row in filter(self._rows.__contains__, rows):
            self._bytes -= self._rows.pop(row)
            for name in {row.request.id, row.body_id} - {""}:
                self._by_id[name].remove(row)
                if not self._by_id[name]:
                    del self._by_id[name]

    def forget(self, rows: Collection[Observation]) -> None:
        """Remove rows, also from the requests that the other rows of their batches have."""
        self.remove(rows)
        emptied = {id(row.request): row.request.emptied() for row in rows}
        kept = self._rows
        self._rows = OrderedDict()
        self._by_id = {}
        for old, size in kept.items():
            row = replace(old, request=emptied[id(old.request)]) if id(old.request) in emptied else old
            self._rows[row] = size
            for name in {row.request.id, row.body_id} - {""}:
                self._by_id.setdefault(name, set()).add(row)

    def rows(self, model: str, request_id: str | None = None) -> Iterator[Observation]:
        """Yield the rows of all requests to a model, or of those with this id."""
        rows = self._rows if request_id is None else self._by_id.get(request_id, ())
        return (row for row in rows if row.request.model == model)


def wait_on_disk(collector: Collector, drafts: Sequence[Draft]) -> None:
    """Store rows until their feedback comes. If the oldest gave way, none would last until then, so lots are drawn."""
    if (waiting := collector.waiting) is None:
        return
    if drafts and collector.is_disk_full:
        collector.dropped += len(drafts)
        return
    with waiting.transaction():
        for draft in drafts:
            waiting.add(*draft)
        disk_mib = max([collector.terms.disk_mib, *(limits.disk_mib for limits in collector.former_limits)])
        waiting.remove(gone := waiting.surplus(waiting.by_lot(), waiting.count, (disk_mib << 20) // 2))
        collector.dropped += len(gone)


async def hold_recent(collector: Collector, recent: RecentRequests) -> None:
    """Let the requests in memory wait on disk, newest first, in case the site cannot wait for all."""
    rows = [*recent.rows(collector.terms.model)]
    if collector.terms.feedback_days or not rows:
        return
    collector.former_limits.append(FormerLimits(wall_s(), RECENT_DAYS, collector.terms.disk_mib))
    collector.note_former_limits()
    for end in range(len(rows), 0, -HELD_ROWS):
        batch = rows[max(0, end - HELD_ROWS) : end]
        drafts = []
        for row in batch:
            draft = await collector.prepared(row, "feedback")
            # The body is gone if other rows were forgotten.
            drafts.append(draft if row.request.body else draft._replace(request=None))
        wait_on_disk(collector, drafts)


def settle(collector: Collector, unix_s: float) -> bool:
    """End the wait of the rows whose time is up, and return whether there may be more."""
    terms = collector.terms
    due = []
    collector.problems.pop("silence", None)
    _end_former_limits(collector)
    if (waiting := collector.waiting) is None:
        with suppress(FileNotFoundError):
            shutil.rmtree(collector.store.folder / WAITING)
        return False
    wait_on_disk(collector, [])  # a former limit may have ended
    silence = None
    size = 0
    days = terms.feedback_days
    try:
        for row in waiting.oldest(unix_s, 1) if terms.silence else ():
            silence = silent_label(collector, row)
    except UsageError:
        days = terms.labelled_days  # as long as they would have stayed with their labels
        collector.problems["silence"] = (
            f"the waiting requests of data set {terms.name} get no labels, because `silence` is no label of its model;"
            ' set it to one of its classes, a number, or "[]" for no boxes'
        )
    # With silence, an earlier end of the wait deletes nothing, as long as there is room for all as samples.
    has_room = (
        collector.store.count + waiting.count <= terms.samples_max
        and collector.store.bytes + waiting.bytes <= terms.disk_mib << 20
    )
    former_limits = [] if silence is not None and has_room else collector.former_limits
    for row in islice(_due_rows(waiting, former_limits, days, unix_s), SETTLED_ROWS_MAX):
        due.append(row)
        if (size := size + row.bytes) > SETTLED_BYTES_MAX:
            break
    end_wait(collector, due, silence)
    has_more = len(due) == SETTLED_ROWS_MAX or size > SETTLED_BYTES_MAX
    is_beyond_limits = waiting.oldest(unix_s - days * DAY_S, 1) or waiting.bytes > (terms.disk_mib << 20) // 2
    if any(map(_is_lowered, collector.former_limits)) and is_beyond_limits and not has_more:
        collector.problems[FORMER_LIMITS] = (
            f"data set {terms.name} keeps waiting requests that its lowered `feedback_days` or `disk_mib` would delete,"
            " until their former time is up; undo the change, or confirm it with `delete_waiting = true`"
        )
    return has_more


def _is_lowered(limits: FormerLimits) -> bool:
    """Whether an operator has ended these limits. The others are those of requests that a restart has put on disk."""
    return limits.feedback_days != RECENT_DAYS


def _due_rows(
    waiting: SampleStore, former_limits: Sequence[FormerLimits], days: float, unix_s: float
) -> Iterator[Sample]:
    since = 0.0
    for until, former_days, _ in (*former_limits, (math.inf, days, 0)):
        yield from waiting.oldest(min(until, unix_s - max(days, former_days) * DAY_S), SETTLED_ROWS_MAX, since)
        since = until


def _end_former_limits(collector: Collector) -> None:
    """Keep only those under which requests still wait, unless the operator has confirmed the lower ones."""
    collector.problems.pop(FORMER_LIMITS, None)
    terms, waiting, kept = collector.terms, collector.waiting, []
    since = 0.0
    for limits in collector.former_limits:
        if terms.delete_waiting and _is_lowered(limits):
            continue
        if waiting and limits.exceed(terms.feedback_days, terms.disk_mib) and waiting.oldest(limits.until, 1, since):
            kept.append(limits)
        since = limits.until
    collector.former_limits = kept
    collector.note_former_limits()


def silent_label(collector: Collector, row: Sample) -> Label:
    """Return the label of a row without a report; raises ``UsageError`` if ``silence`` is no label."""
    silence = collector.terms.silence
    try:
        return collector.checked(row, silence if collector.task == "class" else orjson.loads(silence))
    except (UsageError, ValueError):
        what = f"the `silence` of dataset {collector.name} is no label of its model"
        raise UsageError(what, mend="set it to the label of a row that nobody reports") from None


def end_wait(collector: Collector, due: Sequence[Sample], silence: Label | None) -> None:
    """Make samples of waiting rows, or drop them if silence gives no label."""
    if (waiting := collector.waiting) is None:
        return
    drafts = []
    if due and silence is not None:
        logged = LoggedLabels(collector.store, wall_s())
        drafts = [
            draft._replace(sample=_settled(collector, draft.sample, logged, silence)) for draft in waiting.drafts(due)
        ]
    collector.add(drafts)  # first: after a kill, adding them again changes nothing
    waiting.remove(due)


def _settled(collector: Collector, row: Sample, logged: LoggedLabels, silence: Label) -> Sample:
    if row.label is None and (reported := logged.label_of(row)) is not None:
        with suppress(UsageError):  # the data set's classes have changed since the import
            row = replace(row, label=collector.checked(row, reported), labeller="application")
    return replace(row, label=silence if row.label is None else row.label, is_settled=True)

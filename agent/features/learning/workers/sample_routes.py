"""What the site's operator does with samples; the control process passes these requests on."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import fields
from fnmatch import fnmatchcase
from itertools import groupby, islice
from typing import Any, Final, get_args

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.answers import KeyPage, Labelled, ListedSample, ReadingPage, SamplePage, Settled
from agent.features.learning.logic.labels import Label, Labeller
from agent.features.learning.logic.learning_routes import SampleRoute
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.feedback import checked_feedback, copies_of, store_feedback
from agent.features.learning.workers.forgetting import CONDITIONS, Forgetting
from agent.features.learning.workers.logged_periods import LoggedPeriod, remember_periods
from agent.features.learning.workers.pending_feedback import SETTLED_BYTES_MAX, RecentRequests, end_wait, silent_label
from agent.features.streams.logic.previews import LARGE, SMALL, preview
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.model_answers import scaled

LISTED_MAX: Final = 100
"""More than a person labels before disputed samples, which come first, are likely to arrive."""
KEYS_MAX: Final = 10_000
"""Waiting rows in one answer, during which new requests wait."""


class SampleRoutes:
    """Serves each ``SampleRoute``."""

    def __init__(
        self,
        collectors: Mapping[str, Collector],
        recent: RecentRequests,
        open_all: Callable[[], AbstractContextManager[Mapping[str, Collector]]] | None = None,
    ) -> None:
        """``open_all`` adds the data sets that have left the settings."""
        self._collectors, self._recent = collectors, recent
        self._open_all = open_all or (lambda: nullcontext(collectors))

    def routes(self) -> list[web.RouteDef]:
        """Return them."""
        handlers = {
            SampleRoute.LIST: self._list,
            SampleRoute.PICTURE: self._picture,
            SampleRoute.LABELS: self._label,
            SampleRoute.KEYS: self._keys,
            SampleRoute.FEEDBACK: self._feedback,
            SampleRoute.READINGS: self._readings,
            SampleRoute.PERIODS: self._periods,
            SampleRoute.SETTLE: self._settle,
            SampleRoute.FORGET: self._forget,
            SampleRoute.RELEASE: self._release,
        }
        return [web.route(route.method, route.path, handlers[route]) for route in SampleRoute]

    def _collector(self, request: web.Request) -> Collector:
        found = _find_collector(request, self._collectors)
        if found.awaits_release:
            raise UsageError(
                f"the samples of dataset {found.name} are locked",
                why="a backup may have brought forgotten persons back",
                mend=f"see atoll doctor; if it lasts, forget them again, then run `atoll dataset release {found.name}`",
            )
        return found

    async def _list(self, request: web.Request) -> web.Response:
        collector, skip = self._collector(request), request.query.get("skip", "0")
        labeller: Any = request.query.get("labeller") or None
        if labeller not in (None, *get_args(Labeller)) or not skip.isdecimal():
            raise UsageError(f"labeller must be one of {', '.join(get_args(Labeller))}, and skip a number")
        if (after := request.query.get("labelled_after", "")).isdecimal():
            samples, last = collector.store.page(int(after), LISTED_MAX)
            page = _make_page(collector, (sample for sample in samples if sample.label is not None))
            page.next = last
            return answer(page)
        return answer(_make_page(collector, collector.store.queue(labeller, LISTED_MAX, skipped=int(skip))))

    async def _picture(self, request: web.Request) -> web.Response:
        store = self._collector(request).store
        if not (file := store.pictures / store.sample(request.match_info["id"]).file).is_file():
            raise NotFound("the sample has no image")
        if size := request.query.get("preview"):
            from PIL import Image  # noqa: PLC0415 - a site with only tables may lack it

            with Image.open(file, formats=("PNG", "JPEG")) as image:
                jpeg = await asyncio.to_thread(preview, image, SMALL if size == "small" else LARGE)
            return web.Response(body=jpeg, content_type="image/jpeg")
        return web.Response(body=file.read_bytes(), content_type="image/png" if file.suffix == ".png" else "image/jpeg")

    async def _label(self, request: web.Request) -> web.Response:
        """Store all labels or none. Imported boxes are in shares of the picture, which a tool may have resized."""
        body = await read_object(request, ("labels", "is_import", "is_trial"))
        collector, is_import = self._collector(request), bool(body.get("is_import"))
        if not isinstance(given := body.get("labels"), dict):
            raise UsageError("labels: expected an object with the ids of samples")
        labels: dict[str, Label] = {}
        for name, label in given.items():
            with suppress(NotFound):
                sample = collector.store.sample(name)
                try:
                    labels[name] = collector.checked(sample, _in_pixels(label, sample) if is_import else label)
                except UsageError as error:
                    raise UsageError(f"sample {name}: {error.what}", why=error.why, mend=error.mend) from None
        with collector.store.transaction():
            for name in () if body.get("is_trial") else labels:
                collector.store.set_label(name, labels[name], "import" if is_import else "person", wall_s())
        return answer(Labelled(labelled=len(labels)))

    async def _keys(self, request: web.Request) -> web.Response:
        """The first page has the samples and the rows in memory, and the others have those that wait on disk."""
        collector, column = self._collector(request), request.query.get("column")
        if (after := request.query.get("after", "")).isdecimal() and collector.waiting:
            rows, last = collector.waiting.page(int(after), KEYS_MAX)
        else:
            rows = [*collector.store.samples(), *map(collector.make_sample, self._recent.rows(collector.terms.model))]
            last = 0 if collector.waiting else None
            if column:
                _require_column(collector, rows, column)
        keyed = ((_cells(row, column) if column else [row.request, row.body_id], row) for row in rows if not row.source)
        listed = [(keys, row.rows, row.application, row.request, row.digest, row.row) for keys, row in keyed]
        return answer(KeyPage(rows=listed, next=last))

    async def _feedback(self, request: web.Request) -> web.Response:
        body = await read_object(request, ("labels", "is_trial"))
        collector, feedback, count, size = self._collector(request), [], 0, 0
        for address, entries in groupby(body.get("labels", ()), lambda entry: entry[:3]):
            copies, labels = copies_of(collector, self._recent, *address), {}
            known = {row.row: row for row in copies.kept + copies.waiting}
            recent = {row.row: row for row in copies.recent}
            for *_, row, line, label in (entry for entry in entries if entry[3] in known or entry[3] in recent):
                labels[row] = label
                try:
                    collector.checked(known.get(row) or (await collector.prepared(recent[row], "feedback"))[0], label)
                except UsageError as error:
                    raise UsageError(f"line {line}: {error.what}", why=error.why, mend=error.mend) from None
            if not body.get("is_trial"):
                feedback.append(await checked_feedback(collector, copies, labels))
                if (size := size + sum(draft.sample.bytes for draft in feedback[-1].drafts)) > SETTLED_BYTES_MAX:
                    feedback, count, size = [], count + store_feedback(collector, feedback), 0
        return answer(Labelled(labelled=count + store_feedback(collector, feedback)))

    async def _readings(self, request: web.Request) -> web.Response:
        """The samples come last, so that a reading whose wait ends between two pages is not missed."""
        collector = self._collector(request)
        if (waiting := collector.waiting) is None:
            mend = "set its `feedback_days` and `silence`, and run atoll reload"
            raise UsageError(f"dataset {collector.name} keeps no readings for later reports", mend=mend)
        rows, last = waiting.page(int(request.query.get("after", 0)), KEYS_MAX)
        if last is None:
            rows = [row for row in collector.store.labelled() if row.is_settled or row.labeller == "application"]
        rows = [row for row in rows if row.keys.device and fnmatchcase(row.source, request.query.get("source", "*"))]
        listed = [
            (row.keys.device, row.keys.measured_at, last and row.id, row.application, row.request, row.digest, row.row)
            for row in rows
        ]
        sources = sorted({(row.keys.device, row.source) for row in rows})
        return answer(ReadingPage(rows=listed, next=last, silence=collector.terms.silence, sources=sources))

    async def _periods(self, request: web.Request) -> web.Response:
        collector, body = self._collector(request), await read_object(request, ("periods", "source"))
        # A reading that comes so many days late waits for as many again.
        kept_until = wall_s() + 2 * collector.terms.feedback_days * DAY_S
        try:
            periods = [
                LoggedPeriod(str(device), float(start), float(end), str(label), str(body["source"]), kept_until)
                for device, start, end, label in body["periods"]
            ]
        except (KeyError, TypeError, ValueError):
            raise UsageError("expected source, and periods as [DEVICE, START, END, LABEL]") from None
        remember_periods(collector.store, periods)
        return answer({})

    async def _settle(self, request: web.Request) -> web.Response:
        collector, due = self._collector(request), list[Sample]()
        body = await read_object(request, ("ids", "until"))
        if isinstance(until := body.get("until"), int | float):
            collector.declare_complete(min(until, wall_s()))  # no log knows the future
        for sample_id in body.get("ids", ()):
            with suppress(NotFound):  # its time was up meanwhile
                due += [collector.waiting.sample(sample_id)] if collector.waiting else []
        if due:
            end_wait(collector, due, silent_label(collector, due[0]))
        return answer(Settled(settled=len(due)))

    async def _release(self, request: web.Request) -> web.Response:
        with self._open_all() as collectors:
            _find_collector(request, collectors).release()
        return answer({})

    async def _forget(self, request: web.Request) -> web.Response:
        conditions = dict(await read_object(request, (*CONDITIONS, "is_trial")))
        is_trial = conditions.pop("is_trial", False)
        with self._open_all() as collectors:
            collector = _find_collector(request, collectors)
            forgetting = Forgetting(collector, self._recent, conditions)
            if "where" in conditions:
                recent = map(collector.make_sample, self._recent.rows(collector.terms.model))
                _require_column(collector, [*collector.store.samples(), *recent], conditions["where"][0])
            return answer(await forgetting.run([*collectors.values()], is_trial=is_trial))


def _make_page(collector: Collector, samples: Iterable[Sample]) -> SamplePage:
    names = [field.name for field in fields(Sample)]
    listed = [ListedSample(**{name: getattr(sample, name) for name in names}) for sample in samples]
    return SamplePage(
        task=collector.task, classes=collector.classes, label_column=collector.label_column, samples=listed
    )


def _find_collector(request: web.Request, collectors: Mapping[str, Collector]) -> Collector:
    if (found := collectors.get(request.match_info["name"])) is None:
        raise Busy(
            "the dataset is not open",
            why="it is still being opened, or its samples.db is damaged or cannot be read",
            mend="try again; if it lasts, atoll status and atoll doctor at its site give the cause and the remedy",
        )
    return found


def _require_column(collector: Collector, rows: list[Sample], column: str) -> None:
    if waiting := collector.waiting:
        rows = [*rows, *islice(waiting.by_lot(), KEYS_MAX)]
    columns = {*map(column_name, {name for row in rows for name in row.cells or ()})}
    if rows and column_name(column) not in {*columns, column_name(collector.terms.person)}:
        raise UsageError(f"no sample has the column {column!r}", why=f"they have: {', '.join(sorted(columns))}")


def _cells(sample: Sample, column: str) -> list[str]:
    if len(sample.keys.persons) == 1 and sample.keys.field == column_name(column):
        return [*sample.keys.persons]
    return [*map(str, sample.cells_of(column))]


def _in_pixels(label: Any, sample: Sample) -> Any:
    if not isinstance(label, list):
        return label
    return [{**box, "box": [*scaled(box["box"], sample.width, sample.height)]} for box in label]

"""What the site's operator does with samples; the control process passes these requests on.

======  ============================  ===========================================================================
GET     /1/samples/NAME               ``?labeller=L&skip=N``: some samples; by default those without a label
GET     /1/samples/NAME/pictures/ID   a sample's picture
POST    /1/samples/NAME/labels        ``{"labels": {ID: LABEL}}`` from a person, or with ``"is_import"`` from a tool
POST    /1/samples/NAME/forget        the conditions of ``atoll dataset forget``
======  ============================  ===========================================================================
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, get_args

from aiohttp import web

from agent.bundles.cell_values import ClassNumbers
from agent.bundles.column_kinds import column_name
from agent.daemon.api.json_bodies import answer, read_object
from agent.drivers.database.sample_store import Sample
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.learning.labels import Label, Labeller
from agent.streams.answers import scaled
from agent.workers.learning.collector import Collector

LISTED_MAX: Final = 100
"""More than a person labels before disputed samples, which come first, are likely to arrive."""
_CONDITIONS: Final[Mapping[str, Callable[[Sample, Any], bool]]] = {
    "all": lambda _, is_all: is_all is True,
    "before": lambda one, at: one.at < at,
    "since": lambda one, at: one.at >= at,
    "id": lambda one, wanted: one.id == wanted,
    "request": lambda one, wanted: wanted in (one.request, one.body_id or None),
    "source": lambda one, wanted: one.source == wanted,
    "labeller": lambda one, wanted: one.labeller == wanted,
    "where": lambda one, wanted: _has_cell(one, *wanted),
}


class SampleRoutes:
    """The routes above."""

    def __init__(self, collectors: Mapping[str, Collector], forget_recent: Callable[[], None]) -> None:
        self._collectors, self._forget_recent = collectors, forget_recent

    def routes(self) -> list[web.RouteDef]:
        """Return them."""
        return [
            web.get("/1/samples/{name}", self._list),
            web.get("/1/samples/{name}/pictures/{id}", self._picture),
            web.post("/1/samples/{name}/labels", self._label),
            web.post("/1/samples/{name}/forget", self._forget),
        ]

    def _collector(self, request: web.Request) -> Collector:
        if (found := self._collectors.get(request.match_info["name"])) is None:
            raise Busy("the data set is not open", mend="try again, or see atoll status")
        return found

    async def _list(self, request: web.Request) -> web.Response:
        collector, skip = self._collector(request), request.query.get("skip", "0")
        labeller: Any = request.query.get("labeller") or None
        if labeller not in (None, *get_args(Labeller)) or not skip.isdecimal():
            raise UsageError(f"labeller must be one of {', '.join(get_args(Labeller))}, and skip a number")
        samples = collector.store.queue(labeller, LISTED_MAX, skipped=int(skip))
        return answer({"task": collector.task, "classes": collector.classes, "samples": samples})

    async def _picture(self, request: web.Request) -> web.Response:
        store = self._collector(request).store
        if not (file := store.pictures / store.sample(request.match_info["id"]).file).is_file():
            raise NotFound("the sample has no picture")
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
        return answer({"labelled": len(labels)})

    async def _forget(self, request: web.Request) -> web.Response:
        conditions = dict(await read_object(request, (*_CONDITIONS, "is_trial")))
        collector, is_trial = self._collector(request), conditions.pop("is_trial", False)
        store = collector.store
        if not conditions:
            raise UsageError("no samples are named", mend="give a condition such as --before DATE, or --all")
        if "where" in conditions and store.count:
            columns = {column_name(name) for one in store.samples() for name in one.cells or ()}
            if column_name(column := conditions["where"][0]) not in columns:
                raise UsageError(f"no sample has the column {column!r}", why=f"they have: {', '.join(sorted(columns))}")
        found = [one for one in store.samples() if all(_CONDITIONS[key](one, conditions[key]) for key in conditions)]
        labelled = sum(one.label is not None for one in found)
        done = {"forgotten": len(found), "labelled": labelled, "left": store.count - len(found)}
        if not is_trial:
            self._forget_recent()
            done["affects_jobs"] = collector.forget(found)
        return answer(done)


def _has_cell(sample: Sample, column: str, values: list[str]) -> bool:
    """Compare as classes are compared, so that 7 finds 7.0."""
    cells = (cell for name, cell in (sample.cells or {}).items() if column_name(name) == column_name(column))
    return any(ClassNumbers(values).number(str(cell)) >= 0 for cell in cells)


def _in_pixels(label: Any, sample: Sample) -> Any:
    if not isinstance(label, list):
        return label
    return [{**one, "box": [*scaled(one["box"], sample.width, sample.height)]} for one in label]

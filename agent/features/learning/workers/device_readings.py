"""Gives the control process the readings that a data set has of one device, for that device's page."""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.workers.collector import Collector
from agent.features.streams.logic.device_alarms import class_in
from agent.features.streams.logic.device_history import CURVES_MAX, KeptReading
from agent.features.streams.logic.kept_readings_route import DEVICE_PATH
from agent.features.streams.logic.sensor_values import number_of
from agent.features.streams.logic.window_requests import key_for
from agent.foundation.errors import Busy, UsageError
from agent.logic.bundles.column_kinds import column_name

READINGS_MAX: Final = 10_000
"""The newest of each store, during which new requests wait: 50 days with the default ``samples_per_day``."""


def device_route(collectors: Mapping[str, Collector]) -> web.RouteDef:
    """Return the route. The control process checks who asks, and records the access."""

    async def show(request: web.Request) -> web.Response:
        query = await read_object(request, ("source", "device", "since", "fields", "window"))
        if (collector := collectors.get(request.match_info["name"])) is None:
            raise Busy("the dataset is not open", mend="try again; if it lasts, see atoll doctor")
        return answer(device_readings(collector, **query))

    return web.post(DEVICE_PATH, show)


def device_readings(
    collector: Collector, *, source: str, device: str, since: float, fields: Sequence[str], window: int
) -> dict[str, Any]:
    """Return the ``readings`` from a Unix time on, their ``origins``, and whether older ones are left out.

    ``fields`` are the names of the device's values, and ``window`` is the stream's.
    """
    if collector.awaits_release:
        raise UsageError(f"the samples of dataset {collector.name} are locked after a restore", mend="see atoll doctor")
    kept = collector.store.of_device(source, device, since, READINGS_MAX)
    waiting = collector.waiting.of_device(source, device, since, READINGS_MAX) if collector.waiting else []
    full = [rows for rows in (kept, waiting) if len(rows) == READINGS_MAX]
    since = max([since, *(rows[-1].keys.measured_at for rows in full)])

    labels: dict[float, str] = {row.keys.measured_at: "" for row in waiting}
    for row in (*kept, *waiting):
        if isinstance(row.label, str) and row.labeller != "model":  # a teacher's label is no report
            labels[row.keys.measured_at] = row.label
    by_time = {row.keys.measured_at: row for row in (*kept, *waiting) if row.keys.measured_at >= since}
    columns = {column for row in by_time.values() for column in row.cells or ()}
    person = column_name(collector.terms.person)
    names = {column: field for column, field in _fields_of(columns, fields).items() if column_name(column) != person}
    readings = [
        tuple(KeptReading(at, _values(row, names, window), class_in(row.answer), labels.get(at)))
        for at, row in sorted(by_time.items())
    ]
    origins = {origin for row in (*kept, *waiting) for origin in row.derives_from}
    return {"readings": readings, "origins": sorted(origins), "is_cut": bool(full)}


def _fields_of(columns: set[str], fields: Sequence[str]) -> dict[str, str]:
    """A sample has the model's names, such as ``power`` for the field ``ENERGY.Power``, or ``x_0`` for the first."""
    by_name = {column: key_for(column, fields) for column in columns}
    tensor = min(columns, default="").removesuffix("_0")
    by_place = {f"{tensor}_{place}": field for place, field in enumerate(fields)}
    if by_place.keys() == columns and not any(by_name.values()):
        return by_place
    return {column: field or column for column, field in by_name.items()}


def _values(row: Sample, names: Mapping[str, str], window: int) -> dict[str, float]:
    if window > row.rows:  # its cells are a whole window, in an order that only the model knows
        return {}
    numbers = ((names[column], number_of(cell)) for column, cell in (row.cells or {}).items() if column in names)
    return dict(islice(((name, number) for name, number in numbers if number is not None), CURVES_MAX))

"""Gives admins a source's picture, devices, events and snapshots, and saves their drawings, here or at another site."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from zoneinfo import ZoneInfo

import orjson
from aiohttp import ClientError, ClientSession, ClientTimeout, UnixConnector

from agent.config.sections.people import is_listed
from agent.daemon.api.data_provenance import derived
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import Requester
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import wall_s
from agent.features.streams.daemon.device_page import DevicePage
from agent.features.streams.logic.answers import Devices, Events, Shapes, Snapshot, SourceShapes, SourceView
from agent.features.streams.logic.line_sides import inside_of, shape_warnings
from agent.features.streams.logic.liveness import NAME_CHARS_MAX
from agent.features.streams.logic.total_periods import local
from agent.features.streams.settings.drawn_shapes import DrawnShapes, checked_shapes
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import NotFound, UsageError
from agent.wire.answers.streams import LatestEvents, ShownEvent
from agent.wire.origin import Origin

WORKER_S: Final = 5.0
"""Less than other sites wait for the answer."""
_FIGURES: Final = ("id", "at", "event", "line", "zone", "way", "seconds")
"""The parts of an event that repeat nothing of what the source or the model has said."""
_FOR_ADMINS: Final = (*_FIGURES, "class", "answer", "device", "topic", "box", "has_snapshot", "json")


class SourceAccess:
    """``agent.features.streams.daemon.page`` describes the actions."""

    def __init__(self, core: Core, shapes: DrawnShapes, access: AccessLog, on_drawn: Callable[[], None]) -> None:
        self._core = core
        self._shapes = shapes
        self._access = access
        self._on_drawn = on_drawn
        self._saving = asyncio.Lock()

    async def answer_site(self, arguments: Mapping[str, Any]) -> Json:
        """Act for an admin at another site."""
        name = str(arguments.get("source", ""))
        requester = self._access.admit(self._core.settings, "sources", name)
        self._access.require_within(requester, origins := [self._origin(name)])
        content, sample_origins = await self._act(requester, name, arguments)
        if "curves" in content:
            await self._access.record_sending(requester, f"readings of {name}", [*origins, *sample_origins], content)
        elif content.get("jpeg") or content.get("events") or content.get("devices"):
            await self._access.record_sending(requester, f"pictures and events of {name}", origins, content)
        return content

    async def act(self, requester: Requester, name: str, arguments: Mapping[str, Any]) -> Json:
        """Carry out an action on a source of this site, on record."""
        content, _ = await self._act(requester, name, arguments)
        return content

    async def _act(
        self, requester: Requester, name: str, arguments: Mapping[str, Any]
    ) -> tuple[Json, Sequence[Origin]]:
        """Also return the origins of the samples in the answer."""
        self._origin(name)
        sample_origins: Sequence[Origin] = ()
        content: Json
        match arguments:
            case {"action": "shapes", "shapes": dict(shapes)}:
                return await self._save(requester, name, shapes), ()
            case {"action": "frame"}:
                content = await self._current(name, arguments)
            case {"action": "devices"}:
                listed = await self._ask_worker("devices", name, arguments)
                content = Devices.merge(Devices(devices=[]), listed, Devices(now=wall_s()))
            case {"action": "device", "device": str(device)} if device:
                remembered = await self._ask_worker("device", name, arguments)
                page = DevicePage(self._core, self._access)
                view, sample_origins = await page.content(requester, name, arguments, remembered)
                view.events = await self._events(name, arguments, _FOR_ADMINS)
                content = view
            case {"action": "events"}:
                content = Events(events=await self._events(name, arguments, _FOR_ADMINS))
            case {"action": "snapshot", "event": event} if event:
                content = Snapshot.merge(Snapshot(jpeg=None), await self._ask_worker("snapshot", name, arguments))
            case _:
                raise UsageError(
                    "expected the action frame, devices, device with its name, events, snapshot with an event's id,"
                    " or shapes"
                )
        await self._access.record_read(requester, f"source {name}", "viewed")
        return content, sample_origins

    async def event_figures(self, arguments: Mapping[str, Any]) -> LatestEvents:
        """Return when the latest events were, and of which kind."""
        origin = self._origin(str(arguments.get("source", "")))
        events = await self._events(origin.name, {"stream": arguments.get("stream")}, _FIGURES)
        return LatestEvents(
            source=origin.name,
            events=derived(events, [origin], None),
            utc_offset_s=derived(self._utc_offset_s(), [origin], None),
        )

    def _utc_offset_s(self) -> float:
        zone = self._core.settings.maintenance.time_zone
        offset = local(wall_s(), ZoneInfo(zone) if zone else None).utcoffset()
        return offset.total_seconds() if offset else 0.0

    def shapes(self, name: str) -> SourceShapes:
        """Return the shapes in effect and those of the settings, each line with its inside."""
        sources = self._core.settings.get_tables(SourceSection)
        source = self._shapes.applied(sources)[self._origin(name).name]
        warnings = [*shape_warnings(source.lines, source.zones, source.inside, source.stay_s_max)]
        applied = _describe_shapes(source)
        return SourceShapes(
            lines=applied.lines,
            zones=applied.zones,
            inside=applied.inside,
            configured=_describe_shapes(sources[name]),
            warnings=warnings,
        )

    def _origin(self, name: str) -> Origin:
        if (source := self._core.settings.get_tables(SourceSection).get(name)) is None:
            raise NotFound(f"this site has no source {name[:80]!r}")
        return Origin("source", name, source.residency)

    async def _save(self, requester: Requester, name: str, shapes: Json) -> SourceShapes:
        async with self._saving:
            before: Json = self.shapes(name)
            after = checked_shapes(shapes)
            kinds = after.keys() & shapes.keys() | {"lines", "zones"}
            changed = {
                key
                for kind in kinds
                for key in before[kind] | after[kind]
                if before[kind].get(key) != after[kind].get(key)
            }
            await self._access.record(requester, f"source {name}", "drew", ", ".join(sorted(changed)))
            await asyncio.to_thread(self._shapes.save, self._core.settings.get_tables(SourceSection), name, shapes)
        self._on_drawn()
        return self.shapes(name)

    async def _current(self, name: str, arguments: Mapping[str, Any]) -> SourceView:
        snapshots = self._core.settings.snapshots
        view = SourceView.merge(Snapshot(jpeg=None), await self._ask_worker("frame", name, arguments))
        view.now = wall_s()
        view.utc_offset_s = self._utc_offset_s()
        view.events = await self._events(name, arguments, _FOR_ADMINS)
        view.shapes = self.shapes(name)
        view.is_metered = bool(arguments.get("is_metered"))
        view.snapshot_hours = snapshots.keep_hours * is_listed(name, snapshots.sources)
        return view

    async def _events(self, name: str, arguments: Mapping[str, Any], keys: tuple[str, ...]) -> list[ShownEvent]:
        events = (await self._ask_worker("latest", name, arguments)).get("events", ())
        return [ShownEvent.read({key: event[key] for key in keys if key in event}) for event in events]

    async def _ask_worker(self, path: str, source: str, arguments: Mapping[str, Any]) -> Json:
        """Return an empty object while the worker does not answer; the stream's state says why."""
        if not isinstance(event := arguments.get("event", 0), int) or not 0 <= event < 1 << 62:
            raise UsageError("event: expected the id of an event")
        stream = str(arguments.get("stream") or "")
        is_small = bool(arguments.get("is_metered"))
        order = {"source": source, "stream": stream, "event": event or None, "is_small": is_small}
        order |= {key: str(arguments.get(key) or "")[:NAME_CHARS_MAX] for key in ("device", "find")}
        socket = UnixConnector(str(self._core.settings.streams_socket))
        try:
            async with (
                ClientSession(connector=socket, timeout=ClientTimeout(WORKER_S)) as http,
                http.post(f"http://worker/{path}", json=order, raise_for_status=True) as response,
            ):
                return dict(orjson.loads(await response.read()))
        except (ClientError, TimeoutError):
            return {}


def _describe_shapes(source: SourceSection) -> Shapes:
    inside = {name: inside_of(line, source.inside.get(name)) for name, line in source.lines.items()}
    return Shapes(lines=source.lines, zones=source.zones, inside=inside)

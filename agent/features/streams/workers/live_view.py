"""What the web UI shows of a stream: its current picture with boxes, its latest events, and their snapshots."""

import asyncio
import logging
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import orjson

from agent.config.settings import SiteSettings
from agent.drivers.system.clock import wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.features.streams.daemon.snapshot_files import is_kept, snapshot_path, write_snapshot
from agent.features.streams.logic.answers import FoundObject, LatestFrame
from agent.features.streams.logic.events import Event
from agent.features.streams.logic.liveness import NAME_CHARS_MAX
from agent.features.streams.logic.previews import SMALL, PreviewSize, preview
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.sources.source import Frame
from agent.logic.serving.model_answers import SCORE_MIN, Result, scaled
from agent.wire.documents.stream import Stream

EVENTS_SHOWN: Final = 12
"""As many as fit beside the picture."""
TEXT_CHARS_MAX: Final = 120
"""Of an answer or a name in that list."""
JSON_CHARS_MAX: Final = 4096
"""Of a whole event in that list: enough for an answer with 50 boxes."""
STALE_S: Final = 15.0
"""If the model is further behind, the camera's newest frame is shown without boxes."""
_TEXTS: Final = ("class", "answer", "device", "topic")

_log = logging.getLogger("atoll.streams")


def is_notable(event: Mapping[str, Any], source: SourceSection) -> bool:
    """Where there are lines or zones, those who only pass through the picture are neither listed nor photographed."""
    return "track" not in event or "line" in event or "zone" in event or not (source.lines or source.zones)


class LiveView:
    """Serves all runs of the worker, which keeps ``settings`` up to date."""

    def __init__(self, settings: SiteSettings, delivery: Delivery) -> None:
        self.settings = settings
        self._delivery = delivery
        self._has_failed = False

    async def keep_snapshots(self, stream: str, frame: Frame, events: Sequence[Event]) -> None:
        """Keep the frame of these events, if the site consents."""
        settings = self.settings
        paths = {
            path
            for event in events
            if (path := snapshot_path(settings, event | {"stream": stream}))
            and is_notable(event, settings.get_tables(SourceSection)[event["source"]])
            and event["at"] == round(frame.happened_at, 3)  # the end of a track is dated back to an earlier frame
        }
        if not paths:
            return
        try:
            await asyncio.to_thread(_write, frame, paths)
        except (OSError, ImportError) as error:  # the events count all the same
            if not self._has_failed:
                _log.warning("snapshots cannot be kept: %s", error)
            self._has_failed = True
        else:
            self._has_failed = False

    def forget(self, event: Mapping[str, Any]) -> None:
        """Delete the snapshot of an event, or raise ``StoreFault``."""
        if path := snapshot_path(self.settings, event):
            with as_store_fault("a snapshot cannot be deleted"):
                path.unlink(missing_ok=True)

    async def latest_events(self, stream: str, source: str, before: int | None, device: str = "") -> list[Event]:
        """Return the newest events below an id, with their answers as short texts, and each as ``json``."""
        events = await self._events(stream, source, before, EVENTS_SHOWN, device)
        for event in events:
            event.pop("file", None)  # only the site's operator may see the names of files
            event["json"] = orjson.dumps(event).decode()[:JSON_CHARS_MAX]
            event["has_snapshot"] = self._kept(event) is not None
            for key in event.keys() & _TEXTS:
                text = event[key] if isinstance(event[key], str) else orjson.dumps(event[key]).decode()
                event[key] = text[:TEXT_CHARS_MAX]
        return events

    async def snapshot(self, stream: str, source: str, event_id: int) -> str | None:
        """Return the snapshot of an event in base64, if it still has one."""
        for event in await self._events(stream, source, event_id + 1, 1):
            if event["id"] == event_id and (path := self._kept(event)):
                with suppress(OSError):
                    return b64encode(await asyncio.to_thread(path.read_bytes)).decode()
        return None

    def _kept(self, event: Event) -> Path | None:
        path = snapshot_path(self.settings, event)
        return path if path and is_kept(self.settings, path, wall_s()) else None

    async def _events(self, stream: str, source: str, before: int | None, count: int, device: str = "") -> list[Event]:
        if (part := self.settings.get_tables(SourceSection).get(source)) is None:
            return []

        def is_wanted(body: bytes) -> bool:
            event = orjson.loads(body)
            if device and event.get("device", event.get("topic", ""))[:NAME_CHARS_MAX] != device:
                return False
            return event.get("source") == source and event.get("event") != "status" and is_notable(event, part)

        # Events from the time of another residency are left out, because the present one decides who gets the list.
        return [*map(orjson.loads, await self._delivery.latest(stream, part.residency, before, is_wanted, count))]


async def current_picture(
    newest: Frame, analysed: tuple[Frame, Result, Stream] | None, size: PreviewSize
) -> LatestFrame:
    """Return the frame that was analysed last, its time, and its boxes in shares of the picture."""
    frame = newest
    boxes = []
    if analysed and newest.arrived_at - analysed[0].arrived_at < STALE_S:
        frame, result, stream = analysed
        height, width = frame.pixels.shape[:2]
        for found in result.only(stream.classes, stream.score_min or SCORE_MIN).detections or ():
            box = [round(side, 3) for side in scaled(found.box, 1 / width, 1 / height)]
            boxes.append(FoundObject(class_=found.label[:TEXT_CHARS_MAX], box=box))
    jpeg = await asyncio.to_thread(_encoded, frame, size)
    return LatestFrame(jpeg=b64encode(jpeg).decode(), at=frame.happened_at, boxes=boxes)


def _encoded(frame: Frame, size: PreviewSize) -> bytes:
    from PIL import Image  # noqa: PLC0415 - a site with only sensors may lack it

    return preview(Image.fromarray(frame.pixels), size)


def _write(frame: Frame, paths: set[Path]) -> None:
    jpeg = _encoded(frame, SMALL)
    for path in paths:
        write_snapshot(path, jpeg)

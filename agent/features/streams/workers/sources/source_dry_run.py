"""The process of ``atoll source try``: reads a source for some seconds, as a stream would. JSON in, JSON out."""

import asyncio
import base64
import contextlib
import json
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

import numpy as np
import psutil

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.answers import SourceDryRun, SourceFault
from agent.features.streams.logic.source_spec import Fault, Framing, SourceSpec
from agent.features.streams.workers.sources.opening import open_source
from agent.features.streams.workers.sources.sensor_dry_run import ROWS_SHOWN, tried_rows
from agent.features.streams.workers.sources.source import Frame, Reading, Source

FIRST_S: Final = 35.0
"""Longer than a camera may go without a frame that decodes, so that this fault is reported."""
Shapes = dict[str, list[list[float]]]


async def _try(
    spec: SourceSpec, seconds: float, lines: Shapes, zones: Shapes, streams: list[dict[str, Any]]
) -> SourceDryRun:
    async with open_source(spec) as source:
        item = await _first(source, max(FIRST_S, seconds))
        if isinstance(item, Fault):
            return SourceDryRun(fault=SourceFault(**asdict(item)), message=source.last_message.decode(errors="replace"))
        readings = deque([item] if isinstance(item, Reading) else [], ROWS_SHOWN)
        began_at, cpu_s, received = monotonic_s(), _cpu_s(), source.counts.received
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while later := await source.next():
                    item = later
                    readings += [item] if isinstance(item, Reading) else []
        if source.fault:
            return SourceDryRun(fault=SourceFault(**asdict(source.fault)))
        taken_s = monotonic_s() - began_at
        found = SourceDryRun(
            codec=source.codec,
            rate_per_s=round((source.counts.received - received) / taken_s, 1),
            cpu_percent=round(100 * (_cpu_s() - cpu_s) / taken_s, 1),
            damaged=source.counts.damaged,
        )
    if isinstance(item, Reading):
        found.topic = item.topic
        found.reading = item.values
        return SourceDryRun.merge(found, await tried_rows(spec, readings, streams))
    jpeg = base64.b64encode(with_shapes(item, lines, zones, spec.framing.motion_masks).jpeg()).decode()
    found.width = item.pixels.shape[1]
    found.height = item.pixels.shape[0]
    found.jpeg = jpeg
    return found


async def _first(source: Source, limit_s: float) -> Frame | Reading | Fault:
    for _ in range(round(limit_s)):
        with contextlib.suppress(TimeoutError):
            if item := await asyncio.wait_for(source.next(), 1):
                return item
        if source.fault and source.fault.cause != "silent":  # a camera may still be waking up
            break
    remedy = "check url and that something is sent or saved there, or wait longer with --for"
    return source.fault or Fault("silent", f"nothing usable has arrived in {limit_s:g} s", remedy)


def _cpu_s() -> float:
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:4]) for process in (own, *own.children()))


def with_shapes(frame: Frame, lines: Shapes, zones: Shapes, masks: Sequence[Any] = ()) -> Frame:
    """Return the frame with its lines, zones and motion masks drawn in."""
    from PIL import Image, ImageDraw  # noqa: PLC0415 - a site with only sensors may lack it

    image = Image.fromarray(frame.pixels)
    pen, size = ImageDraw.Draw(image), max(12, image.width // 40)
    for corners in masks:
        pen.polygon([(x * image.width, y * image.height) for x, y in corners], outline="red", width=size // 5)
    for shapes, colour in ((zones, "cyan"), (lines, "yellow")):
        for name, shares in shapes.items():
            points = [(x * (image.width - 1), y * (image.height - 1)) for x, y in shares]
            pen.line([*points, points[0]], colour, size // 5)
            across, down = np.mean(points, axis=0)
            pen.text((across, down), name, colour, anchor="mm", font_size=size, stroke_width=2, stroke_fill="black")
    return replace(frame, pixels=np.asarray(image))


if __name__ == "__main__":
    exit_with_parent()
    asked = json.load(sys.stdin)
    asked["spec"]["framing"] = Framing(**asked["spec"]["framing"])
    json.dump(asyncio.run(_try(SourceSpec(**asked.pop("spec")), **asked)), sys.stdout)

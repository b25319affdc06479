"""The process of ``atoll stream try``: a stream's decoder, model and machine on a video file. JSON in, JSON out."""

import asyncio
import json
import sys
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.drivers.processes.gateway_client import GatewayClient
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.answers import StreamDryRun
from agent.features.streams.logic.events import event_machine
from agent.features.streams.logic.model_fit import check_fit
from agent.features.streams.logic.model_requests import frame_request
from agent.features.streams.logic.source_spec import Framing, SourceSpec
from agent.features.streams.workers.sources.opening import open_source
from agent.features.streams.workers.sources.source import Frame
from agent.features.streams.workers.stream_model import StreamModel
from agent.foundation.errors import AtollError, UsageError
from agent.wire.documents.stream import Stream
from agent.wire.internal.calls import Caller


async def _try(order: dict[str, Any], stack: ExitStack) -> StreamDryRun:
    from agent.features.streams.workers.annotated_video import AnnotatedVideo  # noqa: PLC0415 - ``main`` names what is missing

    stream, caller = Stream(**order["stream"]), Caller("stream-try", "low", tuple(order["residency"]))
    client = stack.enter_context(closing(GatewayClient(Path(order["socket"]))))
    model = StreamModel(client, stream.model, stream.answer_field)
    signature = await model.signature(caller)
    check_fit(stream, signature)
    machine = event_machine(
        stream.events,
        lines=order["lines"],
        zones=order["zones"],
        classes=stream.classes,
        score_min=stream.score_min,
        **order["counting"],
    )
    events = stack.enter_context(await asyncio.to_thread(Path(order["events_file"]).open, "wb"))
    video = stack.enter_context(closing(AnnotatedVideo(Path(order["video_file"]), machine)))
    counts, classes, analysed, model_s = Counter[str](), Counter[str | None](), 0, 0.0
    framing = Framing(**order["framing"])
    async with open_source(
        SourceSpec("video", order["clip"], fps=stream.fps, is_gated=stream.motion, is_live=False, framing=framing)
    ) as source:
        while isinstance(frame := await source.next(), Frame):
            began_at = monotonic_s()
            result, _ = await model.ask(caller, partial(frame_request, pixels=frame.pixels))
            result = await model.with_zones(result, caller, frame.pixels, machine.zones)
            analysed, model_s = analysed + 1, model_s + monotonic_s() - began_at
            classes.update([result.label, *(detection.label for detection in result.only().detections or ())])
            for event in machine.step(result, frame.at, (frame.pixels.shape[1], frame.pixels.shape[0])):
                events.write(orjson.dumps({"at": round(frame.at, 3), **event}) + b"\n")
                counts[" ".join(event[key] for key in ("event", "line", "zone", "direction") if key in event)] += 1
            source.is_gated = stream.motion and machine.is_settled
            video.add(frame, result, counts)
            sys.stderr.write(f"\r{frame.at:.0f} s of video, {counts.total()} events")
    if not analysed:
        raise UsageError("the video has no frame that decodes")
    return StreamDryRun(
        model=f"{signature.name}:{signature.version}",
        model_ms=round(1000 * model_s / analysed, 1),
        analysed=analysed,
        still=source.counts.still,
        damaged=source.counts.damaged,
        classes=[label for label, _ in classes.most_common() if label is not None],
        events=counts,
    )


async def main() -> str | None:
    """Return what has gone wrong, if anything, as a new line of standard error."""
    try:
        with ExitStack() as stack:
            json.dump(await _try(json.load(sys.stdin), stack), sys.stdout)
    except (AtollError, OSError) as error:
        return f"\n{error}"
    return None


if __name__ == "__main__":
    exit_with_parent()
    sys.exit(asyncio.run(main()))

"""The process that decodes one source, in the workers' sandbox: it can open no file and no socket."""

import contextlib
import logging
import math
import mmap
import os
import time
import warnings
from collections import Counter
from dataclasses import dataclass
from typing import Any, BinaryIO, Final, SupportsFloat, cast

import av
import numpy as np

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.image_size import PIXELS_MAX, SizeRequirement
from agent.features.streams.logic.motion_gate import MotionGate
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.decoding import IntactFrames
from agent.features.streams.workers.sources.file_probe import probe_picture, probe_video
from agent.features.streams.workers.sources.framing import FramedImage, watched_patches
from agent.features.streams.workers.sources.messages import (
    HOLD_UNTIL,
    MESSAGES,
    DecodeFile,
    Ended,
    Format,
    FrameDemand,
    ProbeFile,
    Report,
    receive,
)
from agent.foundation.errors import RemoteFault
from agent.workers.runtime.media_metadata import ANY_METADATA
from agent.workers.sandbox.sandbox import confine

MEMORY_BYTES: Final = 1 << 30
"""H.265 may keep 16 frames of the largest size, with two bytes a sample."""
LATE_S: Final = 0.6
"""A decoder that is further behind its camera skips to the next key frame."""
HELD_PIXELS_MAX: Final = 800 * 600
"""Waking up costs a third as much as decoding a small picture. For large ones, batches would only add delay."""
REPORT_EVERY_S: Final = 1.0
"""Tells the stream worker that video arrives, also while no frame is due."""
STEP_S_MAX: Final = 10.0
"""A longer step between the timestamps of a file's frames is a jump of its clock."""
_FILE_OPTIONS: Final = {
    "format_whitelist": "mov,matroska,avi,mpegts,mpeg,mpegvideo,flv,asf,dhav,h264,hevc,mjpeg,jpeg_pipe,mpjpeg,gif",
    "protocol_whitelist": "none",
}
"""No playlists, which name other files."""


@dataclass(slots=True)
class _Reader:
    """A stream's own rate and motion gate."""

    want: FrameDemand
    gate: MotionGate
    slot_at: float = -math.inf

    @property
    def due_at(self) -> float:
        """When the rate allows the next frame; one that jitter makes a little early counts."""
        return self.slot_at + 0.8 / self.want.fps


class Output:
    """Chooses frames by rate and motion for each reader, and hands them to the stream worker."""

    def __init__(self, worker: BlockingChannel) -> None:
        self.codec, self.counts = "", Counter[str]()
        self.due_at = -math.inf
        """When any reader wants the next frame."""
        self._worker = worker
        self._framing, (memory,) = receive(worker)
        self._memory = memoryview(mmap.mmap(memory, 0))
        self._watched = watched_patches(self._framing.motion_masks)
        self._readers: dict[int, _Reader] = {}
        self._reported_at, self._awaits_answer = -math.inf, False
        self.report()  # says that the decoder has started
        self.wait_for_worker()

    def restart(self) -> None:
        """Begin another file, whose first frame always passes."""
        self.due_at = -math.inf
        for reader in self._readers.values():
            reader.gate, reader.slot_at = MotionGate(self._watched), -math.inf

    def offer(
        self, frame: av.VideoFrame, at: float, arrived_at: float, pixel_aspect: SupportsFloat | None = None
    ) -> None:
        """Deliver a frame to the readers for which it is due and passes the motion gate."""
        if at < self.due_at:
            return
        self.wait_for_worker()
        picture, still = FramedImage(frame, self._framing, float(pixel_aspect or 1)), []
        takers: dict[SizeRequirement | None, list[_Reader]] = {}
        for number, reader in self._readers.items():
            if at >= reader.due_at:
                period_s = 1 / reader.want.fps
                reader.slot_at = reader.slot_at + period_s if at < reader.slot_at + 2 * period_s else at
                if reader.gate.passes(picture.patches, at) or not reader.want.is_gated:
                    takers.setdefault(reader.want.fit, []).append(reader)
                else:
                    still.append(number)
        self._update_due_at()
        for fit, readers in takers.items():
            self.report(
                readers=tuple(reader.want.reader for reader in readers),
                moved=tuple(reader.want.reader for reader in readers if reader.gate.has_motion),
                at=at,
                arrived_at=arrived_at,
                **self._write(picture, fit),
            )
        if still:
            self.report(still=tuple(still))

    def _write(self, picture: FramedImage, fit: SizeRequirement | None) -> dict[str, Any]:
        """Write a frame to shared memory; return its fields of the report."""
        self.wait_for_worker()
        (width, height), is_planar = picture.size(fit), fit is not None and fit.is_planar
        picture.write(self._memory, (width, height), is_planar=is_planar)
        written = {"width": width, "height": height, "is_planar": is_planar}
        if fit and fit.mode == "stretch" and (fit.width, fit.height) != (width, height):
            picture.write(self._memory[3 * width * height :], (fit.width, fit.height), is_planar=is_planar)
            written |= {"fitted_width": fit.width, "fitted_height": fit.height}
        return written

    def report(self, **frame: Any) -> None:
        """Send the counts."""
        self.wait_for_worker()
        frame.update(self.counts)
        self._worker.send(MESSAGES.pack(Report(self.codec, **frame)))
        self.counts.clear()
        self._awaits_answer, self._reported_at = True, monotonic_s()

    def keep_alive(self) -> None:
        """Report if the last report is old."""
        if monotonic_s() - self._reported_at >= REPORT_EVERY_S:
            self.report()

    def wait_for_worker(self) -> None:
        """Read the answer to the last report, which has usually been there for long."""
        if self._awaits_answer:
            wants, self._awaits_answer = receive(self._worker)[0].wants, False
            if wants is not None:
                self._readers = {want.reader: self._reader_for(want) for want in wants}
                self._update_due_at()

    def _reader_for(self, want: FrameDemand) -> _Reader:
        if known := self._readers.get(want.reader):
            return _Reader(want, known.gate, known.slot_at)
        # Readers with one rate take the same frames, which are then scaled once. Slow ones do not wait for that.
        slots = (reader.slot_at for reader in self._readers.values() if reader.want.fps == want.fps >= 1)
        return _Reader(want, MotionGate(self._watched), max(slots, default=-math.inf))

    def _update_due_at(self) -> None:
        self.due_at = min((reader.due_at for reader in self._readers.values()), default=math.inf)


def main() -> None:
    """Decode a camera, or one file after another."""
    exit_with_parent()
    worker = BlockingChannel.from_descriptor(inherited_descriptor())
    confine(read=[], memory_bytes=MEMORY_BYTES)
    logging.disable()  # a damaged stream must not fill the site's log
    warnings.simplefilter("ignore")
    output = Output(worker)
    while True:
        request, (descriptor,) = receive(worker)
        if isinstance(request, ProbeFile):
            with os.fdopen(descriptor, "rb") as file:
                facts = probe_picture(file) if request.is_picture else probe_video(file, _FILE_OPTIONS, STEP_S_MAX)
            worker.send(MESSAGES.pack(facts))
            continue
        if not isinstance(request, DecodeFile):
            connector = BlockingChannel.from_descriptor(descriptor)
            output.report()
            described, _ = receive(connector)
            while True:
                described = _decode_connection(connector, described, output)
        is_read = False
        # FFmpeg and Pillow raise many kinds of errors for a damaged file.
        with os.fdopen(descriptor, "rb") as file, contextlib.suppress(Exception):
            is_read = (_decode_picture if request.is_picture else _decode_video)(file, request, output)
        output.report()
        output.wait_for_worker()
        worker.send(MESSAGES.pack(Ended() if is_read else faults.BAD_FILE))


def _decode_connection(connector: BlockingChannel, described: Format, output: Output) -> Format:
    """Decode until the connector has a new connection; return its format."""
    codec = cast("av.VideoCodecContext", av.CodecContext.create(described.codec, "r"))
    codec.extradata, output.codec = described.extradata or None, described.codec
    if described.codec == "rawvideo":
        codec.width, codec.height, codec.pix_fmt = described.width, described.height, described.pixel_format
    intact, has_only_keys = IntactFrames(codec), described.codec in ("mjpeg", "rawvideo")
    unusable = "early"  # how the pictures until the next key frame are counted
    while not isinstance(batch := receive(connector)[0], Format):
        output.counts["received"] += len(batch.pictures) + batch.skipped
        if batch.skipped:
            intact.lose()
            output.counts[unusable := "skipped"] += batch.skipped
        is_late = monotonic_s() - batch.pictures[-1].arrived_at > LATE_S
        for coded in batch.pictures:
            if is_late or not coded.data:
                intact.lose()
                unusable = "skipped" if coded.data else "damaged"
                output.counts[unusable] += 1
            elif not has_only_keys or coded.arrived_at >= output.due_at:
                packet: av.Packet[Any] = av.Packet(len(coded.data))  # with the padding that FFmpeg's decoders read
                packet.update(coded.data)
                packet.is_keyframe = coded.is_key
                unusable = "damaged" if coded.is_key else unusable
                frames = intact.decode(packet)
                output.counts[unusable] += frames is None
                for frame in frames or ():
                    output.offer(frame, coded.arrived_at, coded.arrived_at, codec.sample_aspect_ratio)
        if has_only_keys or codec.width * codec.height <= HELD_PIXELS_MAX:
            os.write(connector.fileno(), HOLD_UNTIL.pack(output.due_at))
        output.keep_alive()
    return batch


def _decode_video(file: BinaryIO, request: DecodeFile, output: Output) -> bool:
    with av.open(file, "r", container_options=_FILE_OPTIONS, **ANY_METADATA) as video:
        stream = cast("av.VideoStream", video.streams.best("video"))
        intact, output.codec = IntactFrames(stream.codec_context), stream.codec_context.name
        usual_s = min(1 / float(stream.guessed_rate or 25), STEP_S_MAX)
        at, stamp_s = monotonic_s() + usual_s if request.is_paced else request.start_at, None
        if not request.is_paced:
            output.restart()
        for packet in video.demux(stream):
            frames = intact.decode(packet)
            if packet.size:
                output.counts.update(received=1, damaged=int(frames is None))
            for frame in frames or ():
                if stamp_s is not None:
                    step_s = (frame.time or 0.0) - stamp_s
                    at += step_s if 0 < step_s <= STEP_S_MAX else usual_s
                stamp_s = frame.time or 0.0
                if request.is_paced and at >= output.due_at:
                    at = max(at, monotonic_s() - LATE_S)  # a slow machine plays the file more slowly
                    while (left_s := at - monotonic_s()) > 0:
                        time.sleep(min(left_s, REPORT_EVERY_S))
                        output.keep_alive()
                output.offer(frame, at, monotonic_s(), stream.sample_aspect_ratio)
            output.keep_alive()
    if request.is_paced:
        time.sleep(min(max(0.0, at - monotonic_s()), STEP_S_MAX))
    return stamp_s is not None


def _decode_picture(file: BinaryIO, request: DecodeFile, output: Output) -> bool:
    from PIL import Image  # noqa: PLC0415 - a camera's decoder saves the memory

    from agent.workers import image_decoding  # noqa: PLC0415

    with Image.open(file, formats=("JPEG", "PNG", "BMP", "WEBP", "TIFF", "PPM")) as opened:
        if opened.width * opened.height > image_decoding.PIXELS_MAX:
            return False
        image, output.codec = image_decoding.plain(image_decoding.decoded(opened)), str(opened.format).lower()
    if (scale := math.sqrt(PIXELS_MAX / (image.width * image.height))) < 1:
        image = image.resize((int(image.width * scale), int(image.height * scale)))
    output.counts["received"] += 1
    output.restart()
    output.offer(av.VideoFrame.from_ndarray(np.asarray(image)), request.start_at, monotonic_s())
    if request.is_paced:
        time.sleep(REPORT_EVERY_S)
    return True


if __name__ == "__main__":
    with contextlib.suppress(RemoteFault, ConnectionError):  # the stream worker or the connector is gone
        main()

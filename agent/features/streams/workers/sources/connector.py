"""The process that talks to one camera, and passes its coded pictures to the decoder.

It has the network and the password, so it decodes nothing. FFmpeg would decode the first frames to describe a stream,
and parse all of them; both are switched off. Of the site's files it can read only those for host names and TLS.
"""

import contextlib
import io
import os
import select
import socket
import ssl
import struct
import time
import warnings
from collections.abc import Iterator
from http.client import HTTPException, IncompleteRead
from pathlib import Path
from typing import Final

import av
import av.logging
from av.container import InputContainer

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.access_units import PICTURE_BYTES_MAX, AccessUnit, AccessUnits
from agent.features.streams.logic.source_spec import Fault, SourceError, source_kind
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.camera_access import TIMEOUT_S, authorities_file
from agent.features.streams.workers.sources.http_camera import Body, HttpCamera, flv_pictures
from agent.features.streams.workers.sources.messages import (
    HOLD_UNTIL,
    MESSAGES,
    Batch,
    Connect,
    EncodedFrame,
    Format,
    receive,
)
from agent.features.streams.workers.sources.rtsp_relay import relayed
from agent.workers.runtime.media_metadata import ANY_METADATA
from agent.workers.sandbox.sandbox import confine

DECODER_WAIT_S: Final = 0.2
"""Then pictures are dropped. Waiting longer would let them age unseen in the camera's socket."""
HELD_MAX, HELD_BYTES_MAX = 5, 16 << 10
"""Pictures that wait for a frame that is due, and the size of each. Decoding them delays that frame."""
HOLD_S_MAX: Final = 0.5
"""Held pictures must not look like a silent camera."""
SNAPSHOT_EVERY_S_MIN, SNAPSHOT_EVERY_S_MAX = 0.04, 2.0
"""Damaged snapshots must not cause a flood of requests, nor a low rate look like a silent camera."""
MEMORY_BYTES: Final = 256 << 20
"""Python, FFmpeg, and a few copies of the largest picture."""
_NAME_FILES: Final = ("/etc/hosts", "/etc/resolv.conf", "/etc/nsswitch.conf", "/etc/host.conf", "/etc/gai.conf")
_OPTIONS: Final = {
    "codec_whitelist": "none",
    "fflags": "noparse+nofillin",
    "probesize": "32",
    "max_probe_packets": "0",
    "protocol_whitelist": "tcp,tls,http,https",
    "tls_verify": "1",
    "rtsp_transport": "tcp",
    "allowed_media_types": "video",
    "reorder_queue_size": "2",  # without a queue, FFmpeg does not report lost packets
}
_INTERLEAVED: Final = struct.Struct("!cBHxB")
"""``$``, channel and length (RFC 2326, 10.12), and the byte of the RTP header with the marker bit."""
_PACKET_BYTES, _TAIL_BYTES = 1500, 8

Log = list[tuple[int, str, str]]


def main() -> None:
    """Connect whenever the stream worker asks."""
    exit_with_parent()
    worker = BlockingChannel.from_descriptor(inherited_descriptor())
    request, (descriptor,) = receive(worker)
    decoder = _DecoderLink(BlockingChannel.from_descriptor(descriptor))
    if source_kind(request.url) == "device":
        confine(read=[], devices=[Path(request.url)], memory_bytes=MEMORY_BYTES)
    else:
        files = [file for file in map(Path, (*_NAME_FILES, authorities_file(request))) if file.exists()]
        confine(read=files, memory_bytes=MEMORY_BYTES, has_own_network=True, has_udp=True)
    av.logging.set_level(av.logging.WARNING)
    av.logging.set_skip_repeated(False)
    while True:
        fault = _read(request, decoder)
        may_need_relay = fault == faults.LOGIN or (fault == faults.CERTIFICATE and request.ca_file)
        if may_need_relay and source_kind(request.url) == "rtsp":
            fault = _read(request, decoder, relay_after=fault)
        worker.send(MESSAGES.pack(fault))
        request, _ = receive(worker)


def _read(request: Connect, decoder: "_DecoderLink", relay_after: Fault | None = None) -> Fault:
    """Pass on the pictures of one connection; return why it has ended."""
    with av.logging.Capture() as log:
        try:
            if source_kind(request.url) == "http":
                _read_http(request, decoder, log)
            elif relay_after:
                relay = relayed(request, has_md5_failed=relay_after == faults.LOGIN)
                with relay as url, open_camera(Connect(url, request.ca_file)) as camera:
                    decoder.forward(_demuxed(camera, log))
            else:
                with open_camera(request) as camera:
                    decoder.forward(_demuxed(camera, log, is_plain_rtsp=request.url.startswith("rtsp:")))
        except SourceError as error:
            return error.fault
        except (av.FFmpegError, OSError, HTTPException, ValueError) as error:
            return _fault(error, log, request.url)
    return faults.CLOSED


def _read_http(request: Connect, decoder: "_DecoderLink", log: Log) -> None:
    with contextlib.closing(HttpCamera(request)) as server, server.get() as body:
        if body.start.startswith(b"\xff\xd8"):
            decoder.forward(server.snapshots(body, decoder.wait_until_due), may_hold=False)
        elif body.start.startswith(b"FLV"):
            decoder.forward(flv_pictures(io.BufferedReader(body).read))
        else:
            with open_camera(request, body) as camera:
                decoder.forward(_demuxed(camera, log))


def open_camera(request: Connect, body: Body | None = None) -> InputContainer:
    """Connect to a camera, or read its answer over HTTP, without opening any codec."""
    demuxer = {"rtsp": "rtsp", "http": "mpjpeg", "device": "v4l2"}[source_kind(request.url)]

    def opened(**more: str) -> InputContainer:
        options = {**_OPTIONS, "ca_file": authorities_file(request), **more}
        with warnings.catch_warnings():  # the options are for all kinds of camera, so each leaves some unused
            warnings.filterwarnings("ignore", "The demuxer did not use these options")
            camera: InputContainer = av.open(
                body or request.url, "r", demuxer, container_options=options, timeout=TIMEOUT_S, **ANY_METADATA
            )
        return camera

    if demuxer == "v4l2":
        with contextlib.suppress(av.FFmpegError):  # raw frames are ten times as large, and USB limits their rate
            return opened(input_format="mjpeg")
    return opened()


class _DecoderLink:
    """Sends pictures to the decoder, and hears from it when the next frame is due."""

    def __init__(self, channel: BlockingChannel) -> None:
        self._channel = channel
        self._due_at = self._requested_at = 0.0

    def forward(self, video: Iterator[Format | AccessUnit], *, may_hold: bool = True) -> None:
        held: list[EncodedFrame] = []
        skipped = 0
        for unit in video:
            if isinstance(unit, Format):
                self._channel.send(MESSAGES.pack(unit))
                held.clear()
                continue
            if not held:
                self._hear(0)
            size, now = len(unit.data), monotonic_s()
            held.append(EncodedFrame(unit.data if size <= PICTURE_BYTES_MAX else b"", unit.is_key, now))
            is_early = now < min(self._due_at, held[0].arrived_at + HOLD_S_MAX)
            if may_hold and is_early and len(held) <= HELD_MAX and size <= HELD_BYTES_MAX:
                continue
            if select.select([], [self._channel], [], 0 if skipped else DECODER_WAIT_S)[1]:
                self._channel.send(MESSAGES.pack(Batch(tuple(held), skipped)))
                skipped = 0
            else:
                skipped += len(held)
            held.clear()

    def wait_until_due(self) -> None:
        self._hear(SNAPSHOT_EVERY_S_MAX)
        period_s = min(max(self._due_at - self._requested_at, SNAPSHOT_EVERY_S_MIN), SNAPSHOT_EVERY_S_MAX)
        time.sleep(max(0.0, self._requested_at + period_s - monotonic_s()))
        self._requested_at = monotonic_s()

    def _hear(self, timeout_s: float) -> None:
        if select.select([self._channel], [], [], timeout_s)[0]:
            (self._due_at,) = HOLD_UNTIL.unpack(os.read(self._channel.fileno(), 1 << 12)[-HOLD_UNTIL.size :])


def _demuxed(camera: InputContainer, log: Log, *, is_plain_rtsp: bool = False) -> Iterator[Format | AccessUnit]:
    codec = camera.streams.video[0].codec_context if camera.streams.video else None
    if codec is None or codec.name not in ("h264", "hevc", "mjpeg", "rawvideo"):
        raise SourceError(faults.NO_VIDEO)
    yield Format(codec.name, codec.extradata or b"", codec.width, codec.height, codec.pix_fmt or "")
    with _camera_socket() if is_plain_rtsp else contextlib.nullcontext() as connection:
        yield from _pictures(camera, codec.name, connection, log)


def _pictures(camera: InputContainer, codec: str, connection: socket.socket | None, log: Log) -> Iterator[AccessUnit]:
    units = AccessUnits(codec) if codec in ("h264", "hevc") else None
    tail = b""
    for packet in camera.demux(video=0):
        payload = bytes(packet)
        follows_loss = bool(log) and any("RTP: missed" in text for _, _, text in log)
        log.clear()
        if units:
            yield from units.add(payload, is_marked=bool(tail) and payload.endswith(tail), follows_loss=follows_loss)
            tail = _marked_tail(connection) if connection else b""
        elif payload:
            yield AccessUnit(payload, is_key=True)


def _camera_socket() -> contextlib.AbstractContextManager[socket.socket | None]:
    """Return a copy of FFmpeg's socket, which is this process's only one for TCP."""
    for entry in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if entry.is_socket():
                found = socket.socket(fileno=os.dup(int(entry.name)))
                if found.family in (socket.AF_INET, socket.AF_INET6):
                    found.setblocking(False)
                    return found
                found.close()
    return contextlib.nullcontext()


def _marked_tail(connection: socket.socket) -> bytes:
    """Wait for the next RTP packet, and return its last bytes if it has the marker bit.

    FFmpeg does not tell that bit, but it reads one packet at a time, so the next can be seen in its socket. The last
    bytes show whether FFmpeg then returns that very packet. A marker that is missed only delays one frame.
    """
    try:
        seen = connection.recv(_PACKET_BYTES, socket.MSG_PEEK)
    except BlockingIOError:
        # A camera with Nagle's algorithm holds a frame's last packet until the others are acknowledged.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        if not select.select([connection], [], [], TIMEOUT_S)[0]:
            raise TimeoutError from None
        seen = connection.recv(_PACKET_BYTES, socket.MSG_PEEK)
    if len(seen) >= _INTERLEAVED.size:
        sign, channel, length, marker = _INTERLEAVED.unpack_from(seen)
        if marker & 0x80 and sign == b"$" and channel % 2 == 0:  # odd channels carry RTCP
            end = 4 + length
            if len(seen) >= end or len(seen := connection.recv(end, socket.MSG_PEEK)) == end:
                return seen[4 + 12 + 3 : end][-_TAIL_BYTES:]  # FFmpeg removes the headers of RTSP, RTP and a fragment
    return b""


def _fault(error: Exception, log: Log, url: str) -> Fault:
    said = " ".join(text for _, _, text in log).lower()
    for applies, fault in (
        (isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError), faults.LOGIN),
        (isinstance(error, av.HTTPNotFoundError | av.HTTPBadRequestError), faults.NO_STREAM),
        (isinstance(error, av.ExitError | TimeoutError), faults.SILENT),
        (
            "certificate" in said or (isinstance(error, ssl.SSLError) and "CERTIFICATE" in str(error)),
            faults.CERTIFICATE,
        ),
        ("failed to resolve" in said or isinstance(error, socket.gaierror | UnicodeError), faults.NO_HOST),
        (isinstance(error, EOFError) and source_kind(url) == "http", faults.NO_VIDEO),  # a web page
        (isinstance(error, EOFError | ConnectionResetError | BrokenPipeError | IncompleteRead), faults.CLOSED),
        (isinstance(error, av.InvalidDataError | HTTPException), faults.NO_VIDEO),
    ):
        if applies:
            return fault
    if isinstance(error, OSError) and source_kind(url) == "device":
        return faults.cannot_open("the device", error)
    why = getattr(error, "strerror", None) or type(error).__name__
    return Fault("unreachable", f"the camera cannot be reached: {why}", "check url, its power and network")


if __name__ == "__main__":
    main()

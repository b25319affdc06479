"""The process that talks to one camera, and passes its coded pictures to the decoder.

It has the network and the password, so it decodes nothing. FFmpeg would decode the first frames to describe a stream,
and parse all of them; both are switched off. Of the site's files it can read only those for host names and TLS.
"""

import contextlib
import os
import select
import socket
import ssl
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import av
import av.logging
from av.container import InputContainer

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.clock import monotonic_s
from agent.streams.access_units import PICTURE_BYTES_MAX, AccessUnit, AccessUnits
from agent.streams.source_spec import Fault, source_kind
from agent.workers.sandbox.sandbox import confine
from agent.workers.streams.sources import faults
from agent.workers.streams.sources.messages import HOLD_UNTIL, MESSAGES, Batch, Coded, Connect, Format, receive

TIMEOUT_S: Final = 10.0
"""A camera that wakes from sleep, or a server that starts its source on demand, needs several seconds."""
DECODER_WAIT_S: Final = 0.2
"""Then pictures are dropped. Waiting longer would let them age unseen in the camera's socket."""
HELD_MAX, HELD_BYTES_MAX = 5, 16 << 10
"""Pictures that wait for a frame that is due, and the size of each. Decoding them delays that frame."""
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
    decoder = BlockingChannel.from_descriptor(descriptor)
    ca_file = request.ca_file or ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"
    if source_kind(request.url) == "device":
        confine(read=[], devices=[Path(request.url)], memory_bytes=MEMORY_BYTES)
    else:
        files = [one for one in map(Path, (*_NAME_FILES, ca_file)) if one.exists()]
        confine(read=files, memory_bytes=MEMORY_BYTES, has_own_network=True, has_udp=True)
    av.logging.set_level(av.logging.WARNING)
    av.logging.set_skip_repeated(False)
    while True:
        with av.logging.Capture() as log:
            try:
                with open_camera(Connect(request.url, ca_file)) as camera:
                    fault = _forward(camera, decoder, log, is_plain_rtsp=request.url.startswith("rtsp:"))
            except (av.FFmpegError, OSError) as error:
                fault = _fault(error, log, request.url)
        worker.send(MESSAGES.pack(fault))
        request, _ = receive(worker)


def open_camera(request: Connect) -> InputContainer:
    """Connect to a camera, without opening any codec."""
    demuxer = {"rtsp": "rtsp", "mjpeg": "mpjpeg", "device": "v4l2"}[source_kind(request.url)]

    def opened(**more: str) -> InputContainer:
        options = {**_OPTIONS, "ca_file": request.ca_file, **more}
        return av.open(
            request.url, "r", demuxer, container_options=options, timeout=TIMEOUT_S, metadata_errors="ignore"
        )

    if demuxer == "v4l2":
        with contextlib.suppress(av.FFmpegError):  # raw frames are ten times as large, and USB limits their rate
            return opened(input_format="mjpeg")
    return opened()


def _forward(camera: InputContainer, decoder: BlockingChannel, log: Log, *, is_plain_rtsp: bool) -> Fault:
    codec = camera.streams.video[0].codec_context if camera.streams.video else None
    if codec is None or codec.name not in ("h264", "hevc", "mjpeg", "rawvideo"):
        return faults.NO_VIDEO
    decoder.send(
        MESSAGES.pack(Format(codec.name, codec.extradata or b"", codec.width, codec.height, codec.pix_fmt or ""))
    )
    held: list[Coded] = []
    skipped, hold_until = 0, 0.0
    with _camera_socket() if is_plain_rtsp else contextlib.nullcontext() as connection:
        for data, is_key in _pictures(camera, codec.name, connection, log):
            if not held and select.select([decoder], [], [], 0)[0]:
                (hold_until,) = HOLD_UNTIL.unpack(os.read(decoder.fileno(), 1 << 12)[-HOLD_UNTIL.size :])
            held.append(Coded(data if len(data) <= PICTURE_BYTES_MAX else b"", is_key, now := monotonic_s()))
            if now < hold_until and len(held) <= HELD_MAX and len(data) <= HELD_BYTES_MAX:
                continue
            if select.select([], [decoder], [], 0 if skipped else DECODER_WAIT_S)[1]:
                decoder.send(MESSAGES.pack(Batch(tuple(held), skipped)))
                skipped = 0
            else:
                skipped += len(held)
            held.clear()
    return faults.CLOSED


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


def _fault(error: av.FFmpegError | OSError, log: Log, url: str) -> Fault:
    said = " ".join(text for _, _, text in log).lower()
    for applies, fault in (
        (isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError), faults.LOGIN),
        (isinstance(error, av.HTTPNotFoundError | av.HTTPBadRequestError), faults.NO_STREAM),
        (isinstance(error, av.ExitError | TimeoutError), faults.SILENT),
        ("certificate" in said, faults.CERTIFICATE),
        ("failed to resolve" in said, faults.NO_HOST),
        (isinstance(error, EOFError) and source_kind(url) == "mjpeg", faults.NO_VIDEO),  # a page, or one picture
        (isinstance(error, EOFError | ConnectionResetError | BrokenPipeError), faults.CLOSED),
        (isinstance(error, av.InvalidDataError), faults.NO_VIDEO),
    ):
        if applies:
            return fault
    if isinstance(error, OSError) and source_kind(url) == "device":
        return faults.cannot_open("the device", error)
    return Fault("unreachable", f"the camera cannot be reached: {error.strerror}", "check url, its power and network")


if __name__ == "__main__":
    main()

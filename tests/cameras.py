"""Cameras for tests: real video, played to a real RTSP server on loopback."""

import contextlib
import fcntl
import itertools
import json
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path

import av
import psutil

from tests.debian_programs import unpack
from tests.llama_cpp_programs import CACHE, install

MEDIAMTX = "1.17.1"
KEY_FRAME_EVERY = 10


def cached(name: str, make: Callable[[Path], None]) -> Path:
    """Return a file in the cache, which ``make`` writes once."""
    (folder := CACHE.resolve() / "cameras").mkdir(parents=True, exist_ok=True)
    with (folder / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may make it, too
        if not (folder / name).exists():
            with tempfile.TemporaryDirectory(dir=folder) as scratch:
                make(Path(scratch, name))
                Path(scratch, name).rename(folder / name)
    return folder / name


def vtest() -> Path:
    """Return OpenCV's video of pedestrians: 795 frames of 768 x 576, 10 a second."""

    def fetch(path: Path) -> None:
        (unpack(path.parent / "files", "opencv-doc") / "usr/share/doc/opencv-doc/examples/data/vtest.avi").rename(path)

    return cached("vtest.avi", fetch)


def clip(codec: str = "h264", frames: int = 100, *, is_still: bool = False, slices: int = 1) -> Path:
    """Return the start of ``vtest`` as a camera's small stream has it: 640 x 360, without B-frames."""

    def encode(path: Path) -> None:
        options = {"preset": "ultrafast", "tune": "zerolatency", "g": str(KEY_FRAME_EVERY), "slices": str(slices)}
        if codec == "hevc":
            options["x265-params"] = f"log-level=error:open-gop=0:slices={slices}"
        with av.open(vtest()) as source, av.open(path, "w") as out:
            stream = out.add_stream(codec, 10, options, width=640, height=360, bit_rate=500_000)
            stream.codec_context.thread_count = 1
            decoded = source.decode(video=0)
            for frame in itertools.islice(itertools.repeat(next(decoded)) if is_still else decoded, frames):
                out.mux(stream.encode(av.VideoFrame.from_ndarray(frame.to_ndarray(format="rgb24")[72:504])))
            out.mux(stream.encode())

    return cached(f"{'still' if is_still else 'moving'}-{codec}-{frames}-{slices}.mp4", encode)


def mediamtx() -> Path:
    def fetch(path: Path) -> None:
        install(path.parent / "prefix", f"mediamtx =={MEDIAMTX}")
        shutil.copy(path.parent / "prefix/bin/mediamtx", path)

    return cached(f"mediamtx-{MEDIAMTX}", fetch)


class Publisher(threading.Thread):
    """Plays a clip to an RTSP server again and again, without decoding it, and reconnects."""

    def __init__(self, video: Path, url: str, fps: float | None = None) -> None:
        super().__init__(daemon=True)
        self.video, self.url, self.fps = video, url, fps
        self.is_muted = False
        self.left_out: set[int] = set()
        """Numbers of the clip's frames that are not sent."""
        self.sent_at: dict[int, float] = {}
        """When each of the clip's frames was last sent, on the monotonic clock."""
        self.has_started, self.must_stop = threading.Event(), threading.Event()

    def run(self) -> None:
        while not self.must_stop.wait(0.1):
            with contextlib.suppress(av.FFmpegError):
                self._play()

    def _send_at_once(self) -> None:
        """Switch off Nagle's algorithm, which delays frames by 40 ms; FFmpeg's RTSP has no option for it."""
        for open_socket in psutil.Process().net_connections("tcp4"):
            if open_socket.raddr and f":{open_socket.raddr.port}/" in self.url:
                with (
                    contextlib.suppress(OSError),
                    socket.fromfd(open_socket.fd, open_socket.family, open_socket.type) as connection,
                ):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _play(self) -> None:
        options = {"rtsp_transport": "tcp", "pkt_size": "1400"}
        with av.open(self.video) as source, av.open(self.url, "w", "rtsp", container_options=options) as out:
            stream = out.add_stream_from_template(source.streams.video[0])
            period_s = 1 / Fraction(self.fps or source.streams.video[0].average_rate)
            packets = [(bytes(demuxed), demuxed.is_keyframe) for demuxed in source.demux(video=0) if demuxed.size]
            out.start_encoding()
            self._send_at_once()
            started_at = time.monotonic()
            for tick in itertools.count():
                if self.must_stop.wait(started_at + tick * period_s - time.monotonic()):
                    return
                if self.is_muted or (number := tick % len(packets)) in self.left_out:
                    continue
                packet = av.Packet(packets[number][0])
                packet.stream, packet.time_base, packet.is_keyframe = stream, period_s, packets[number][1]
                packet.pts = packet.dts = tick
                self.sent_at[number] = time.monotonic()
                out.mux(packet)
                self.has_started.set()


class MediaMtx:
    """An RTSP server that listens only on loopback, and asks readers for a password."""

    USER, PASSWORD = "viewer", "p@ss#w0rd^!"

    def __init__(self, folder: Path, **settings) -> None:
        # Bound for as long as the server lives, so that no other test gets the port while the server is killed.
        self._reserved = socket.socket()
        self._reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reserved.bind(("127.0.0.1", 0))
        self.port = self._reserved.getsockname()[1]
        self.publishers: dict[str, Publisher] = {}
        self.password_file, self._settings = folder / "camera.password", folder / f"mediamtx-{self.port}.yml"
        self.password_file.write_text(self.PASSWORD + "\n")
        self.password_file.chmod(0o600)
        users = [
            {"user": self.USER, "pass": self.PASSWORD, "permissions": [{"action": "read"}]},
            {"user": "any", "permissions": [{"action": "publish"}]},
        ]
        usual = {
            **dict.fromkeys(("rtmp", "hls", "webrtc", "srt"), False),
            "logLevel": "error",
            "readTimeout": "300s",
            "rtspAddress": f"127.0.0.1:{self.port}",
            "rtspTransports": ["tcp"],
            "rtspAuthMethods": ["digest"],
            "authInternalUsers": users,
            "paths": {"all_others": {}},
        }
        self._settings.write_text(json.dumps(usual | settings))

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_) -> None:
        self.kill()
        for publisher in self.publishers.values():
            publisher.must_stop.set()
            publisher.join()
        self._reserved.close()

    def url(self, name: str) -> str:
        return f"rtsp://127.0.0.1:{self.port}/{name}"

    def publish(self, name: str, video: Path, fps: float | None = None) -> str:
        """Start a camera, and return its address once it sends."""
        self.publishers[name] = publisher = Publisher(video, self.url(name), fps)
        publisher.start()
        assert publisher.has_started.wait(120), "MediaMTX takes no video"
        return self.url(name)

    def start(self) -> None:
        self.process = subprocess.Popen([mediamtx(), self._settings], cwd=self._settings.parent)
        while self.process.poll() is None:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.05)
        raise AssertionError("MediaMTX does not start")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)

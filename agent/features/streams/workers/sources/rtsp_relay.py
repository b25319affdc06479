"""Stands between FFmpeg and an RTSP camera that needs a pinned certificate or a login with SHA-256.

FFmpeg can do neither, but knows the quirks of cameras. So it talks plain RTSP to a thread of the connector, on
loopback. That thread takes one connection, which must know a random path, so no other program can use its login.
"""

import contextlib
import itertools
import os
import re
import select
import socket
import threading
from collections.abc import Iterator
from typing import Final

from agent.features.streams.logic.source_spec import SourceError
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.camera_access import TIMEOUT_S, CameraAccess
from agent.features.streams.workers.sources.messages import Connect

MESSAGE_BYTES_MAX: Final = 1 << 17
"""More than the largest RTP packet, and than a record of TLS, of which a read therefore leaves nothing behind."""
_LENGTH: Final = re.compile(rb"^content-length: *(\d{1,9})", re.IGNORECASE | re.MULTILINE)
_CHALLENGE: Final = re.compile(r"^www-authenticate:(.*)", re.IGNORECASE | re.MULTILINE)
_HEAD_END: Final = re.compile(rb"\n\r?\n")


@contextlib.contextmanager
def relayed(request: Connect, *, has_md5_failed: bool) -> Iterator[str]:
    """Yield the address that FFmpeg opens instead of the camera's."""
    access = CameraAccess(request)
    with access.connect(access.address) as camera, socket.create_server(("127.0.0.1", 0)) as listener:
        relay = _Relay(access, camera, listener, has_md5_failed=has_md5_failed)
        relay.start()
        try:
            yield access.address.geturl().replace(relay.camera_url, relay.url, 1)
        finally:
            relay.join(TIMEOUT_S)
            if relay.error:
                raise relay.error


class _Relay(threading.Thread):
    def __init__(
        self, access: CameraAccess, camera: socket.socket, listener: socket.socket, *, has_md5_failed: bool
    ) -> None:
        super().__init__(daemon=True)
        self._login = access.login
        self._camera = camera
        self._listener = listener
        self._has_md5_failed = has_md5_failed
        self._numbers = itertools.count(1)
        self.url = f"rtsp://127.0.0.1:{listener.getsockname()[1]}/{os.urandom(16).hex()}"
        self.camera_url = f"{access.address.scheme}://{access.address.netloc}"
        self.error: SourceError | None = None

    def run(self) -> None:
        try:
            with contextlib.suppress(OSError, EOFError, ValueError):  # FFmpeg reports the closed connection
                with self._listener:
                    self._listener.settimeout(TIMEOUT_S)
                    player, _ = self._listener.accept()
                with player:
                    player.settimeout(TIMEOUT_S)
                    player.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    if self.url.encode() in player.recv(MESSAGE_BYTES_MAX, socket.MSG_PEEK):
                        self._pass_on(player)
        except SourceError as error:
            self.error = error

    def _pass_on(self, player: socket.socket) -> None:
        unread = {player: bytearray(), self._camera: bytearray()}
        request = b""
        while True:
            for sender in select.select([*unread], [], [])[0]:
                for message in _messages(sender, unread[sender]):
                    if sender is player and message.startswith((b"$", b"RTSP/")):
                        self._camera.sendall(message)
                    elif sender is player:
                        self._send(request := message)
                    elif request and message.startswith(b"RTSP/1.0 401") and self._may_log_in(message):
                        self._send(request)
                        request = b""
                    else:
                        player.sendall(message)

    def _may_log_in(self, refusal: bytes) -> bool:
        may_repeat = self._login.challenge(_CHALLENGE.findall(refusal.decode("latin-1")))
        if self._has_md5_failed and self._login.offered <= {"md5", "basic"}:
            raise SourceError(faults.LOGIN)  # another wrong login would lock the account sooner
        return may_repeat

    def _send(self, request: bytes) -> None:
        line, _, rest = request.decode("latin-1").replace(self.url, self.camera_url).partition("\r\n")
        method, target = line.rpartition(" ")[0].split(" ", 1)
        headers = {"CSeq": next(self._numbers), **self._login.headers(method, target)}
        lines = [line, *(f"{name}: {value}" for name, value in headers.items()), re.sub(r"CSeq:.*\n", "", rest)]
        self._camera.sendall("\r\n".join(lines).encode("latin-1"))


def _messages(sender: socket.socket, unread: bytearray) -> Iterator[bytes]:
    """Read once, and yield the messages and interleaved packets that are complete (RFC 2326, 10.12)."""
    if len(unread) > MESSAGE_BYTES_MAX or not (data := sender.recv(MESSAGE_BYTES_MAX)):
        raise EOFError
    unread += data
    while True:
        if unread.startswith(b"$"):
            size = 4 + int.from_bytes(unread[2:4])
        elif head := _HEAD_END.search(unread):
            length = _LENGTH.search(unread, 0, head.end())
            size = head.end() + (int(length[1]) if length else 0)
        else:
            return
        if len(unread) < size:
            return
        yield bytes(unread[:size])
        del unread[:size]

"""Reads a camera over HTTP, in the connector. The first bytes tell a snapshot from FLV and MJPEG."""

import io
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from string import punctuation
from typing import Any, Final
from urllib.parse import SplitResult, quote, urljoin, urlsplit

from agent.features.streams.logic.access_units import PICTURE_BYTES_MAX, AccessUnit
from agent.features.streams.logic.source_spec import Fault, SourceError
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.camera_access import CameraAccess
from agent.features.streams.workers.sources.messages import Connect, Format

REQUESTS_MAX: Final = 10
"""Redirections and logins for one answer."""
START_BYTES: Final = 512
"""FFmpeg must get the first boundary of MJPEG in its first read, because it then seeks back."""
_FAULTS: Final = {400: faults.NO_STREAM, 401: faults.LOGIN, 403: faults.LOGIN, 404: faults.NO_STREAM}
_FLV_VIDEO = 9
_FLV_TAG_BYTES = 11
_FLV_CODECS: Final[dict[int | bytes, str]] = {7: "h264", 12: "hevc", b"avc1": "h264", b"hvc1": "hevc"}


class Body(io.RawIOBase):
    """Gives out what has arrived of an answer, without waiting until a buffer is full."""

    def __init__(self, response: HTTPResponse) -> None:
        self._response = response
        self.start = self._unread = response.read(START_BYTES)

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Wait for at least one byte; return 0 at the end."""
        data = self._unread or self._response.read1(len(buffer))
        data, self._unread = data[: len(buffer)], data[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        """End the answer."""
        self._response.close()
        super().close()


class HttpCamera:
    """Keeps the login and the connection from one snapshot to the next."""

    def __init__(self, request: Connect) -> None:
        self._access = CameraAccess(request)
        self._connection = HTTPConnection("")
        self._server = ("", "")
        self._cookies: dict[str, str] = {}

    def get(self) -> Body:
        """Request the camera's address; raises ``SourceError``, ``OSError`` or ``HTTPException``."""
        address = self._access.address
        has_logged_in = False
        status = 0
        for _ in range(REQUESTS_MAX):
            response = self._request(address)
            if (status := response.status) < HTTPStatus.MULTIPLE_CHOICES:
                return Body(response)
            response.close()
            self.close()
            if response.status < HTTPStatus.BAD_REQUEST and (location := response.getheader("Location")):
                address = urlsplit(urljoin(address.geturl(), location))
                has_logged_in = False
                if address.scheme not in ("http", "https"):
                    raise SourceError(faults.NO_VIDEO)
                if address.scheme == "http" and self._access.address.scheme == "https":
                    raise SourceError(faults.LEAVES_TLS)  # the new address may repeat a token of the camera's
                continue
            login, challenges = self._access.login, response.headers.get_all("WWW-Authenticate", [])
            if (has_logged_in and not login.fall_back()) or not login.challenge(challenges):
                break
            has_logged_in = True
        other = Fault("unreachable", f"the camera responds with HTTP status {status}", "check url and its log")
        raise SourceError(_FAULTS.get(status, other))

    def snapshots(self, body: Body, wait_until_due: Callable[[], None]) -> Iterator[Format | AccessUnit]:
        """Yield the picture in ``body``, and request another whenever one is due."""
        yield Format("mjpeg")
        while body.start.startswith(b"\xff\xd8"):
            with io.BufferedReader(body) as file:
                if len(picture := file.read(PICTURE_BYTES_MAX + 1)) > PICTURE_BYTES_MAX:
                    break
            yield AccessUnit(picture, is_key=True)
            wait_until_due()
            try:
                body = self.get()
            except OSError:  # the camera may have closed the idle connection
                self.close()
                body = self.get()
        raise SourceError(faults.NO_VIDEO)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _request(self, address: SplitResult) -> HTTPResponse:
        if self._connection.sock is None or self._server != address[:2]:
            self.close()
            self._connection.sock = self._access.connect(address)
            self._server = address[:2]
        target = quote((address.path or "/") + (address.query and f"?{address.query}"), punctuation)
        headers = {"Host": address.netloc, "User-Agent": "Atoll", "Accept": "*/*"}
        # A redirection must not take the login to another host.
        if is_camera := address.hostname == self._access.address.hostname:
            headers |= self._access.login.headers("GET", target) | self._cookies
        self._connection.request("GET", target, headers=headers)
        response = self._connection.getresponse()
        if is_camera and (cookies := response.headers.get_all("Set-Cookie")):
            self._cookies = {"Cookie": "; ".join(cookie.partition(";")[0] for cookie in cookies)}
        return response


def flv_pictures(read: Callable[[int], bytes]) -> Iterator[Format | AccessUnit]:
    """Yield the video of an FLV stream. FFmpeg would find it only by probing, which delays or decodes frames.

    Sources: Adobe's FLV specification 10.1, annex E; Enhanced RTMP, for H.265.
    """
    read(9 + 4)  # the header, and the size of a previous tag, which also follows each tag
    has_format = False
    while len(head := read(_FLV_TAG_BYTES)) == _FLV_TAG_BYTES:
        size = int.from_bytes(head[1:4])
        if len(tag := read(size + 4)[:-4]) < size:
            return
        if head[0] != _FLV_VIDEO or not tag[5:]:
            continue
        is_enhanced = bool(tag[0] & 0x80)
        codec, kind = (tag[1:5], tag[0] & 15) if is_enhanced else (tag[0] & 15, tag[1])
        if codec not in _FLV_CODECS:
            raise SourceError(faults.NO_VIDEO)
        if kind == 0:
            has_format = True
            yield Format(_FLV_CODECS[codec], tag[5:])
        elif kind in (1, 3) and has_format:
            yield AccessUnit(tag[8 if is_enhanced and kind == 1 else 5 :], is_key=tag[0] >> 4 & 7 == 1)

"""One request at a time to the agent's admin socket, with nothing but the standard library.

``http.client`` is imported in a few milliseconds, an HTTP library with its event loop in hundreds;
``atoll status`` must answer within 300 ms on a small machine, interpreter included.
"""

import http.client
import json
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar
from urllib.parse import quote, urlencode

from agent.foundation.errors import (
    AtollError,
    Busy,
    Malformed,
    NotFound,
    OutcomeUnknown,
    Refused,
    TooOld,
    Unreachable,
    UsageError,
    Withheld,
)

if TYPE_CHECKING:
    from agent.foundation.fleet_answers import FleetAnswers
    from agent.wire.questions import Answer, Arguments, Question

Json = dict[str, Any]
T = TypeVar("T")

TIMEOUT_S = 30.0
"""The agent answers from memory; the longest wait is for its disk."""
UPLOAD_TIMEOUT_S = 600.0
"""After the last byte of a large model the agent hashes and syncs it."""
DOWNLOAD_TIMEOUT_S = 3600.0
"""Until the first byte: 8 GiB that come from another site at 3 MB/s."""
PIECE_BYTES = 1 << 20
STREAM_TIMEOUT_S = 60.0
"""Idle streams carry an empty line every 15 s: four missed means that the agent hangs."""
ANSWER_BYTES_MAX = 64 << 20
"""A table of 10,000 members is about 5 MB."""
LINE_BYTES_MAX = 8 << 20
"""A line may hold the answer of another site, which has up to 1 MiB and can grow when it is encoded again."""


def read_body(response: http.client.HTTPResponse, bytes_max: int) -> bytes:
    """Read the whole body; ``http.client`` alone does not notice one that was cut off.

    Raises:
        http.client.IncompleteRead: it was cut off, or is longer than ``bytes_max``.
    """
    data = response.read(bytes_max)
    if response.length or len(data) >= bytes_max:
        raise http.client.IncompleteRead(data, response.length)
    return data


class AdminClient:
    """The agent behind one admin socket.

    Every method raises Unreachable if no agent answers, and otherwise the error the agent gave.
    """

    def __init__(self, path: Path) -> None:
        """``path``: the agent's Unix socket."""
        self._path = path

    def get(self, path: str, **query: str) -> Json:
        """Send a read, and return the answer; empty values of ``query`` are left out."""
        if query := {key: value for key, value in query.items() if value}:
            path = f"{path}?{urlencode(query)}"
        return self._request("GET", path, TIMEOUT_S)

    def post(self, path: str, body: Json | None = None, timeout_s: float = TIMEOUT_S) -> Json:
        """Send a change, and return the answer."""
        return self._request("POST", path, timeout_s, json.dumps(body or {}).encode())

    def upload(self, path: str, file: BinaryIO, size: int) -> Json:
        """Stream ``size`` bytes of ``file``, and return the answer."""
        return self._request("POST", path, UPLOAD_TIMEOUT_S, file, size)

    def at_one_site(self, work: Callable[[], T]) -> T:
        """Call ``work``, whose requests must all reach the same site, such as uploads and their documents."""
        return work()

    def download(self, path: str) -> Iterator[bytes]:
        """Yield the bytes of an answer; the agent may have to fetch or make them first."""
        with self._response("GET", path, DOWNLOAD_TIMEOUT_S) as response:
            while piece := response.read(PIECE_BYTES):
                yield piece
            if response.length:
                raise http.client.IncompleteRead(b"", response.length)

    def stream(self, path: str) -> Iterator[Json]:
        """Yield each line of a stream, until the agent ends it."""
        with self._response("GET", path, STREAM_TIMEOUT_S) as response:
            while line := response.readline(LINE_BYTES_MAX):
                if line != b"\n":
                    yield _decoded(line)

    def ask_fleet(
        self, names: list[str], question: "Question[Arguments, Answer]", arguments: "Arguments"
    ) -> "FleetAnswers[Answer]":
        """The answer of each site to a question that every member may ask, or why it gave none."""
        from agent.foundation.fleet_answers import FleetAnswers  # noqa: PLC0415 - most commands need no dataclasses

        body = json.dumps({"sites": names, "arguments": arguments}).encode()
        found: FleetAnswers[Answer] = FleetAnswers()
        with self._response("POST", f"/1/questions/{question.name}", STREAM_TIMEOUT_S, body, is_read=True) as response:
            while line := response.readline(LINE_BYTES_MAX):
                row = _decoded(line)
                found.add(row["site"], _error(row["status"], row) if "error" in row else row["answer"])
            found = found.select(names)
            if found.not_asked:
                raise http.client.HTTPException("it went away before all sites had answered")
        return found

    def _request(
        self, method: str, path: str, timeout_s: float, body: bytes | BinaryIO | None = None, size: int | None = None
    ) -> Json:
        with self._response(method, path, timeout_s, body, size) as response:
            return _checked(response.status, read_body(response, ANSWER_BYTES_MAX))

    @contextmanager
    def _response(
        self,
        method: str,
        path: str,
        timeout_s: float,
        body: bytes | BinaryIO | None = None,
        size: int | None = None,
        *,
        is_read: bool = False,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send one request on a new connection; the block reads the body of a successful response.

        Failures of the transport, also in the block, become errors that say whether the agent may have acted.
        ``is_read``: the request changes nothing, although it is no GET.
        """
        connection = http.client.HTTPConnection("localhost")
        connection.auto_open = 0  # it gets the Unix socket below, and must never open one by TCP
        headers = {} if size is None else {"Content-Length": str(size)}
        if sudo_user := os.environb.get(b"SUDO_USER"):  # for the audit log
            headers["Atoll-Sudo-User"] = quote(sudo_user)
        is_connected = False
        try:
            connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(str(self._path))
            is_connected = True
            try:
                connection.request(method, quote(path, safe="/?&=%+:,"), body, headers)
            except BrokenPipeError:
                # The agent refused a large upload early and said why: read that.
                if size is None:
                    raise
            response = connection.getresponse()
            if response.status != http.client.OK:
                _checked(response.status, read_body(response, ANSWER_BYTES_MAX))
            yield response
        except PermissionError as error:
            raise Refused(
                f"no permission for {self._path}",
                why="only root and the user that runs the agent may administer this site",
                mend="run the command as root (sudo)",
            ) from error
        except (OSError, http.client.HTTPException) as error:
            if method == "GET" or is_read or not is_connected:
                raise self._unreachable(error, timeout_s) from error
            raise OutcomeUnknown(
                "the agent went away before it answered",
                why="the change may or may not have been made",
                mend="check with `atoll status`, then try again",
            ) from error
        finally:
            connection.close()

    def _unreachable(self, error: BaseException, timeout_s: float) -> Unreachable:
        match error:
            case FileNotFoundError():
                why = "there is no such socket: the agent is not running, or uses another runtime_dir"
            case ConnectionRefusedError():
                why = "the socket is a leftover: the agent is not running"
            case TimeoutError():
                why = f"no answer within {timeout_s:g} s"
            case _:
                why = str(error) or type(error).__name__
        return Unreachable(
            f"no agent answers on {self._path}",
            why=why,
            mend="start it with `systemctl start atoll` or `atoll run`, or name its --config or"
            " --socket; `atoll doctor` finds out what is wrong",
        )


def _decoded(data: bytes) -> Json:
    try:
        value = json.loads(data)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise Malformed("the agent's answer is not JSON", mend="check that this is the socket of an Atoll agent")
    return value


def _checked(status: int, data: bytes) -> Json:
    value = _decoded(data)
    if status == http.client.OK and "error" in value and "status" in value:
        status = value["status"]  # what failed after the answer had begun
    if status == http.client.OK:
        return value
    raise _error(status, value)


def _error(status: int, value: Json) -> AtollError:
    error = value.get("error")
    fields = error if isinstance(error, dict) else {"what": str(error)}
    what, why, mend = (str(fields.get(key, "")) for key in ("what", "why", "mend"))
    for kind in (TooOld, Withheld):
        if fields.get("code") == kind.code:
            return kind(what, why=why, mend=mend)
    return _KINDS.get(status, AtollError)(what, why=why, mend=mend)


_KINDS: dict[int, type[AtollError]] = {400: UsageError, 403: Refused, 404: NotFound, 409: OutcomeUnknown, 503: Busy}

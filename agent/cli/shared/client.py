"""One request at a time to the agent's admin socket, with nothing but the standard library.

``http.client`` is imported in a few milliseconds, an HTTP library with its event loop in hundreds;
``atoll status`` must answer within 300 ms on a small machine, interpreter included.
"""

import http.client
import json
import os
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar
from urllib.parse import quote, urlencode

from agent.drivers.system.platforms import require_linux
from agent.foundation.errors import (
    AtollError,
    Busy,
    Malformed,
    NotFound,
    OutcomeUnknown,
    OutsideResidency,
    Refused,
    StoreFault,
    TooOld,
    Unreachable,
    UsageError,
    Withheld,
)
from agent.foundation.json_object import read_as
from agent.wire.answers.blobs import StoredBlob

if TYPE_CHECKING:
    from agent.foundation.fleet_answers import FleetAnswers
    from agent.wire.questions import Answer, Arguments, Question

Json = dict[str, Any]
T = TypeVar("T")

TIMEOUT_S = 30.0
"""The agent answers from memory; the longest wait is for its disk."""
UPLOAD_TIMEOUT_S = 600.0
"""Of silence. After the last byte of a large model the agent syncs it, and sends interim responses meanwhile."""
DOWNLOAD_TIMEOUT_S = 3600.0
"""Of silence. An agent that fetches the file first sends interim responses meanwhile, unless it is older than 0.6."""
PIECE_BYTES = 1 << 20
STREAM_TIMEOUT_S = 60.0
"""Idle streams carry an empty line every 15 s: four missed means that the agent hangs."""
ANSWER_BYTES_MAX = 64 << 20
"""A table of 10,000 members is about 5 MB."""
LINE_BYTES_MAX = 8 << 20
"""A line may hold the answer of another site, which has up to 1 MiB and can grow when it is encoded again."""
IDEMPOTENCY_HEADER = "Idempotency-Key"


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

    is_login = False
    """Whether the agent is on another machine (``agent.cli.shared.login_client``), where nobody is its operator."""

    def __init__(self, path: Path) -> None:
        """``path``: the agent's Unix socket."""
        self._path = path

    @property
    def this_site(self) -> str:
        """What a message calls the site that has answered."""
        return "this site"

    def list_other_sites(self) -> list[bytes]:
        """Return the ids of the further sites that commands may have used."""
        return []

    def get(self, path: str, **query: str) -> Json:
        """Send a read, and return the answer; empty values of ``query`` are left out."""
        if query := {key: value for key, value in query.items() if value}:
            path = f"{path}?{urlencode(query)}"
        return self._request("GET", path, TIMEOUT_S)

    def post(self, path: str, body: Json | None = None, timeout_s: float = TIMEOUT_S) -> Json:
        """Send a change, and return the answer."""
        return self._request("POST", path, timeout_s, json.dumps(body or {}).encode())

    def post_bytes(self, path: str, body: bytes, timeout_s: float) -> Json:
        """As ``post``, for a body that is no JSON."""
        return self._request("POST", path, timeout_s, body, len(body))

    def upload(self, path: str, file: BinaryIO, size: int, residency: Sequence[str] = ()) -> StoredBlob:  # noqa: ARG002
        """Stream ``size`` bytes of ``file``, and return the answer. Only a login has a choice of sites to restrict."""
        return StoredBlob.read(self._request("POST", path, UPLOAD_TIMEOUT_S, file, size))

    def at_one_site(self, work: Callable[[], T]) -> T:
        """Do work whose requests belong together, such as an upload and its document.

        A login that has to go on at another site begins it again.
        """
        return work()

    def within_residency(self, upload: Callable[[], T]) -> T:
        """Make an upload that names a residency. If a login's site is outside, ``at_one_site`` turns to the next."""
        return upload()

    def for_job(self, job: str) -> "AdminClient":  # noqa: ARG002
        """Return the client for a job's metrics and results. A login prefers a site within the job's residency."""
        return self

    def download(self, path: str, headers: dict[str, str] | None = None) -> Iterator[bytes]:
        """Yield the bytes of an answer; the agent may have to fetch or make them first.

        ``headers`` gets those of the answer, before its first bytes.
        """
        with self._response("GET", path, DOWNLOAD_TIMEOUT_S) as response:
            if headers is not None:
                headers.update(response.getheaders())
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
        from agent.foundation.fleet_answers import FleetAnswers, SiteLine  # noqa: PLC0415 - most commands need no dataclasses

        body = json.dumps({"sites": names, "arguments": arguments}).encode()
        found: FleetAnswers[Answer] = FleetAnswers()
        with self._response("POST", f"/1/questions/{question.name}", STREAM_TIMEOUT_S, body, is_read=True) as response:
            while line := response.readline(LINE_BYTES_MAX):
                row = SiteLine.read(_decoded(line))
                outcome = error_from(row.status, row) if "error" in row else read_as(question.answer, row.answer)
                found.add(row.site, outcome)
            found = found.select(names)
            if found.not_asked:
                raise http.client.HTTPException("it went away before all sites had responded")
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
        """As ``exchange``, but the block only gets a successful response."""
        headers = {} if size is None else {"Content-Length": str(size)}
        with self.exchange(method, quote(path, safe="/?&=%+:,"), body, headers, timeout_s, is_read=is_read) as response:
            if response.status != http.client.OK:
                _checked(response.status, read_body(response, ANSWER_BYTES_MAX))
            yield response

    @contextmanager
    def exchange(
        self,
        method: str,
        path: str,
        body: bytes | BinaryIO | None,
        headers: Mapping[str, str],
        timeout_s: float,
        *,
        is_read: bool = False,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send one request; the block reads the response, whatever its status.

        Failures of the transport, also in the block, become errors that say whether the agent may have acted.
        ``is_read``: the request changes nothing, although it is no GET.
        """
        key = headers.get(IDEMPOTENCY_HEADER, "")
        is_read = is_read or (not key and self._may_repeat(method, path))
        for attempts_left in reversed(range(self._attempts() if is_read else 1)):
            connection = self._connect(timeout_s, is_change=not is_read, idempotency_key=key)
            response = None
            try:
                response = _send(connection, method, path, body, {**headers, **self._own_headers()})
                yield response
            except (OSError, http.client.HTTPException) as error:
                if response is not None and isinstance(error, BrokenPipeError):
                    raise  # the reader of standard output has closed it
                self._failed()
                if response is None and attempts_left and self._repeats_after(error, connection, path):
                    continue
                raise (self._unreachable(error, timeout_s) if is_read else _outcome_unknown()) from error
            finally:
                is_read_whole = response is not None and response.isclosed() and not response.length
                self._release(connection, is_reusable=is_read_whole and sys.exception() is None)
            return

    # --- what a login does otherwise -------------------------------------------------------------
    def _may_repeat(self, method: str, _path: str) -> bool:
        return method == "GET"

    def _attempts(self) -> int:
        return 1

    def _repeats_after(self, _error: Exception, _connection: http.client.HTTPConnection, _path: str) -> bool:
        return True

    def _own_headers(self) -> dict[str, str]:
        sudo_user = os.environ.get("SUDO_USER")  # for the audit log
        return {"Atoll-Sudo-User": quote(os.fsencode(sudo_user))} if sudo_user and not self.is_login else {}

    def _connect(self, timeout_s: float, *, is_change: bool, idempotency_key: str) -> http.client.HTTPConnection:  # noqa: ARG002
        require_linux("a site on this machine", "--config and --socket name one", "use a cluster with `atoll login`")
        connection = http.client.HTTPConnection("localhost", blocksize=PIECE_BYTES)
        connection.auto_open = 0  # it gets the Unix socket below, and must never open one by TCP
        try:
            connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(str(self._path))
        except OSError as error:
            connection.close()
            if isinstance(error, PermissionError):
                raise Refused(
                    f"no permission for {self._path}",
                    why="only root and the user that runs the agent may administer this site",
                    mend="run the command as root (sudo)",
                ) from error
            raise self._unreachable(error, timeout_s) from error
        return connection

    def _release(self, connection: http.client.HTTPConnection, *, is_reusable: bool) -> None:  # noqa: ARG002
        connection.close()

    def _failed(self) -> None:
        """A connection has broken."""

    def _unreachable(self, error: BaseException, timeout_s: float) -> Unreachable:
        match error:
            case FileNotFoundError():
                why = "there is no such socket: the agent is not running, or uses another runtime_dir"
            case ConnectionRefusedError():
                why = "the socket is a leftover: the agent is not running"
            case TimeoutError():
                why = f"no response within {timeout_s:g} s"
            case _:
                why = str(error) or type(error).__name__
        return Unreachable(
            f"no agent responds on {self._path}",
            why=why,
            mend="start it with `systemctl start atoll`, `atoll run` or `atoll serve FILE`, or name its --config or"
            " --socket; `atoll doctor` finds out what is wrong",
        )


def _send(
    connection: http.client.HTTPConnection,
    method: str,
    path: str,
    body: bytes | BinaryIO | None,
    headers: dict[str, str],
) -> http.client.HTTPResponse:
    try:
        connection.request(method, path, body, headers)
    except BrokenPipeError:
        # The agent may have refused a large upload early and said why: read that.
        if "Content-Length" not in headers:
            raise
    return connection.getresponse()


def _outcome_unknown() -> OutcomeUnknown:
    return OutcomeUnknown(
        "the agent went away before it responded",
        why="the change may or may not have been made",
        mend="check with `atoll status`, then try again",
    )


def _decoded(data: bytes) -> Json:
    try:
        value = json.loads(data)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise Malformed("the agent's response is not JSON", mend="check that this is the socket of an Atoll agent")
    return value


def _checked(status: int, data: bytes) -> Json:
    value = _decoded(data)
    if status == http.client.OK and "error" in value and "status" in value:
        status = value["status"]  # what failed after the answer had begun
    if status == http.client.OK:
        return value
    raise error_from(status, value)


def error_from(status: int, value: Json) -> AtollError:
    """Return the error that an answer of the admin API means."""
    error = value.get("error")
    fields = error if isinstance(error, dict) else {"what": str(error)}
    what, why, mend = (str(fields.get(key, "")) for key in ("what", "why", "mend"))
    for kind in (OutsideResidency, StoreFault, TooOld, Withheld):
        if fields.get("code") == kind.code:
            return kind(what, why=why, mend=mend)
    return _KINDS.get(status, AtollError)(what, why=why, mend=mend)


_KINDS: dict[int, type[AtollError]] = {400: UsageError, 403: Refused, 404: NotFound, 409: OutcomeUnknown, 503: Busy}

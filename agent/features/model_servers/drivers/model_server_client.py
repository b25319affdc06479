"""HTTP client for a server with OpenAI's API that runs beside a site, such as vLLM, Ollama or llama.cpp's.

It follows no redirect and uses no proxy of the environment. Unless the operator allows others, it connects only to
addresses of this machine and of private networks, and looks at the address itself, not at the name.

Source: OpenAI API reference, "Models"; Ollama 0.33 ``api/types.go`` and ``internal/modelref`` (cloud models).
"""

import errno
import os
import re
import select
import socket
import ssl
import struct
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import cache, lru_cache
from http.client import HTTPException, IncompleteRead, InvalidURL
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Final, NamedTuple, Self
from urllib.parse import urlsplit

import orjson

from agent.drivers.network.private_addresses import is_near
from agent.features.language.logic.server_errors import read_error_response
from agent.features.language.logic.server_model_names import is_same_model
from agent.features.model_servers.drivers.http_response_reader import ResponseReader
from agent.foundation.errors import AtollError, Refused, Unreachable
from agent.foundation.text_file_encoding import decode_text
from agent.wire.limits import UPSTREAM_SERVERS_MAX

CONNECT_TIMEOUT_S: Final = 5.0
"""Servers beside the site accept within milliseconds."""
LIST_TIMEOUT_S: Final = 30.0
"""Time-out for the list of models: long enough for a busy server, but not endless for one that hangs."""
LIST_BYTES_MAX: Final = 4 << 20
"""Ollama's list has 150 bytes for each model."""
KEY_BYTES_MAX: Final = 8192
"""More than servers accept in a header."""
OK: Final = 200
NOT_FOUND: Final = 404
HTTP_PORT: Final = 80
LLAMA_CPP: Final = "llama.cpp"
"""Its ``Server`` header."""
_CLOUD_NAME: Final = re.compile(r":(?:[^:/]*-)?cloud\s*$", re.IGNORECASE)
"""The tags for which Ollama asks its cloud service."""


class LacksModel(Unreachable):
    """The server answers, but does not list the model."""


class NoResponse(Unreachable):
    """The server has neither responded nor refused: it is slow or frozen, or its machine is gone."""


class RemoteModel(Unreachable):
    """The server passes the model's requests on to a cloud service, and is not public."""


class Software(Enum):
    """The programs whose peculiarities matter."""

    VLLM = "vLLM"
    SGLANG = "SGLang"
    LLAMA_CPP = "llama-server"
    OLLAMA = "Ollama"
    TRANSFORMERS = "transformers serve"
    OTHER = "other"


_OWNERS: Final = {"vllm": Software.VLLM, "sglang": Software.SGLANG, "llamacpp": Software.LLAMA_CPP}
"""By ``owned_by`` in their lists of models."""


@dataclass(frozen=True, slots=True)
class Listing:
    """What a server has said of itself."""

    models: tuple[str, ...]
    software: Software


@cache
def _tls() -> ssl.SSLContext:
    """Return the settings of all connections: reading the machine's certificates takes as long as a short answer."""
    return ssl.create_default_context()


@lru_cache
def _is_ipv4(host: str) -> bool:
    try:
        IPv4Address(host)
    except ValueError:
        return False
    return True


def _connect_to(address: str, port: int) -> socket.socket:
    """As ``socket.create_connection``, which would look the address up again."""
    connection = socket.socket(socket.AF_INET if _is_ipv4(address) else socket.AF_INET6)
    try:
        connection.settimeout(CONNECT_TIMEOUT_S)
        connection.connect((address, port))
    except OSError:
        connection.close()
        raise
    return connection


class ModelServer(NamedTuple):
    """Address of the server, and where its API key is. A tuple, because each request hashes it a dozen times."""

    url: str
    """With the path before ``/chat/completions``; without a path, ``/v1`` is meant."""
    key_file: Path | None = None
    """File with the API key. It is read for each request, so it may change."""
    key_variable: str = ""
    """Environment variable with the API key, if there is no file."""
    is_public: bool = False
    """Whether it may have a public address."""
    address: str = ""
    """The one address of the URL's host that is meant; empty: any. TLS and the Host header still use the name."""
    allows_plain_http: bool = False
    """Whether its API key may cross a network unencrypted."""

    @property
    def label(self) -> str:
        """Names the server in messages."""
        return f"{self.url} ({self.address})" if self.address else self.url

    def servers(self) -> list[Self]:
        """Return a server for each address if the URL's host has several private ones, and otherwise only this one.

        One IP version counts, because ``localhost`` and many hosts have an address in each. Public addresses are a
        provider's entrances to one service.

        Raises:
            OSError: the name server does not answer now.
        """
        try:
            found = sorted(set(self._addresses(urlsplit(self.url).hostname or "", 0)))
        except (OSError, Refused) as error:
            if isinstance(error, OSError) and error.errno == socket.EAI_AGAIN:
                raise
            return [self]  # connecting says what is wrong
        for version in (4, 6):
            some = [address for address in found if ip_address(address).version == version]
            if len(some) > 1 and all(map(is_near, some)):
                return [self._replace(address=address) for address in some[:UPSTREAM_SERVERS_MAX]]
        return [self]

    def connect(self, timeout_s: float | None = None) -> "ServerConnection":
        """Return a new connection, for one request.

        ``timeout_s``: longest wait for each piece of the answer; None: no limit.

        Raises:
            Unreachable: the server does not accept.
            Refused: its address is public, or its API key would cross the network unencrypted.
        """
        parts = urlsplit(self.url)
        host, is_tls = parts.hostname or "", parts.scheme == "https"
        port = parts.port or (443 if is_tls else HTTP_PORT)
        failure = OSError("it has no address")
        try:
            for address in self._addresses(self.address or host, port):
                if not is_tls:
                    self._protect_key(address)
                try:
                    connected = _connect_to(address, port)
                except OSError as error:
                    failure = error
                    continue
                with ExitStack() as closing:
                    closing.callback(connected.close)
                    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    if is_tls:
                        connected = _tls().wrap_socket(connected, server_hostname=host)
                    connected.settimeout(timeout_s)
                    closing.pop_all()
                return ServerConnection(self, connected, host, port)
        except OSError as error:
            failure = error
        raise self.unreachable(failure)

    def _protect_key(self, address: str) -> None:
        if (self.key_file or self.key_variable) and not (self.allows_plain_http or ip_address(address).is_loopback):
            raise Refused(
                f"the model server at {self.label} is not used",
                why="its API key would cross the network unencrypted",
                mend="use https://, or set plain_http = true beside its url if you trust the network",
            )

    def _addresses(self, host: str, port: int) -> list[str]:
        """Look up the addresses that may be used."""
        found = [host]
        if not _is_ipv4(host):
            found = [str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
        allowed = [address for address in found if self.is_public or is_near(address)]
        if found and not allowed:
            raise Refused(
                f"the model server at {self.label} is not used",
                why=f"{found[0]} is neither an address of this machine nor a private one",
                mend="if requests may leave this site for it, set public = true beside its url",
            )
        return allowed

    def models(self, timeout_s: float = LIST_TIMEOUT_S) -> tuple[str, ...]:
        """Return the names of the server's models.

        Raises:
            AtollError: it does not say; the text says why.
        """
        return self._list(timeout_s).models

    def responds(self, timeout_s: float) -> bool:
        """Whether asking for the models has any result in time. An error and a refused connection count too."""
        try:
            self._get("/models", timeout_s)
        except AtollError as error:
            return not isinstance(error, NoResponse)
        return True

    def _get(self, path: str, timeout_s: float, *, is_beside: bool = False) -> tuple[ResponseReader, bytes]:
        with self.connect(timeout_s) as connection:
            response = connection.ask("GET", path, is_beside=is_beside)
            try:
                return response, response.read(LIST_BYTES_MAX)
            except (OSError, HTTPException) as error:
                raise self.unreachable(error) from None

    def _list(self, timeout_s: float) -> Listing:
        response, content = self._get("/models", timeout_s)
        if response.status != OK:
            why = read_error_response(response.status, content).message
            raise Unreachable(f"the model server at {self.label} does not list its models", why=why)
        try:
            rows = orjson.loads(content)["data"] or ()
            names = tuple(str(row["id"]) for row in rows)
            owners = {str(row.get("owned_by")) for row in rows}
        except (orjson.JSONDecodeError, LookupError, TypeError):
            raise Unreachable(
                f"what listens at {self.label} is not a model server",
                why="GET /models does not return a list in the form of OpenAI's API",
                mend="for most servers the url must end with /v1",
            ) from None
        if "atoll" in owners:  # requests would go round in circles
            raise Unreachable(
                f"what listens at {self.label} is Atoll itself",
                mend="vLLM has the same default port 8000: start it with another --port",
            )
        if response.headers.get("server") == LLAMA_CPP:
            return Listing(names, Software.LLAMA_CPP)
        return Listing(names, next((kind for owner, kind in _OWNERS.items() if owner in owners), Software.OTHER))

    def require(self, model: str, timeout_s: float = LIST_TIMEOUT_S, known: Listing | None = None) -> Listing:
        """Check that the server has a model, and runs it itself unless it is public. ``known``: its latest listing.

        Raises:
            AtollError: it does not, or cannot be asked.
        """
        found = self._list(timeout_s)
        if not any(is_same_model(name, model) for name in found.models):
            raise LacksModel(
                f"the model server at {self.label} has no model {model!r}",
                why=f"it has {', '.join(found.models)[:500] or 'none'}",
            )
        if found.software is not Software.OTHER or self.is_public:
            return found
        was_ollama = known is not None and known.software is Software.OLLAMA
        if self.require_local(model, timeout_s, was_ollama=was_ollama):
            return replace(found, software=Software.OLLAMA)
        return found

    def require_local(self, model: str, timeout_s: float = LIST_TIMEOUT_S, *, was_ollama: bool) -> bool:
        """Check that the server does not pass a model's requests on to a cloud service; return whether it is Ollama.

        Raises:
            RemoteModel: it does.
            AtollError: it cannot be asked.
        """
        # The name also tells if a proxy hides Ollama's own routes.
        if _CLOUD_NAME.search(model):
            raise self._remote_model(model)
        response, content = self._get("/api/tags", timeout_s, is_beside=True)
        rows = None
        with suppress(orjson.JSONDecodeError, LookupError, TypeError):
            rows = orjson.loads(content)["models"] if response.status == OK else None
        if not isinstance(rows, list):
            if was_ollama and response.status != NOT_FOUND:  # with that status, another program has taken its place
                raise Unreachable(
                    f"the model server at {self.label} does not say whether it runs the model itself",
                    why=f"GET /api/tags returns no list, with status {response.status}",
                    mend="let the site reach that path of Ollama",
                )
            return False
        for row in rows:
            is_remote = isinstance(row, dict) and (row.get("remote_host") or row.get("remote_model"))
            if is_remote and is_same_model(str(row.get("name") or row.get("model")).lower(), model.lower()):
                raise self._remote_model(model)
        return True

    def _remote_model(self, model: str) -> RemoteModel:
        return RemoteModel(
            f"the model server at {self.label} passes requests for {model!r} on to a cloud service",
            why="they would leave the site, where no residency rule covers them",
            mend="use a local model, or publish this one from an upstream with public = true",
        )

    def api_key(self) -> str:
        """Return the API key; empty if there is none. No error may quote it."""
        if self.key_file is None and not self.key_variable:
            return ""
        where = self.key_file or f"${self.key_variable}"
        try:
            if self.key_file is None:
                key = os.environ.get(self.key_variable, "")
            else:
                with self.key_file.open("rb") as file:
                    key = decode_text(file.read(KEY_BYTES_MAX), self.key_file).strip()
        except OSError as error:
            raise AtollError(
                "the API key of the model server cannot be read",
                why=f"{where}: {error.strerror}",
                mend="let the user that runs the agent read it",
            ) from None
        if not key or not all("!" <= char <= "~" for char in key):
            raise AtollError(
                "there is no API key for the model server",
                why=f"{where} is empty, or has more than a key: one line without spaces",
            )
        return key

    def unreachable(self, error: Exception) -> Unreachable:
        """Return the error that says why the server cannot be reached."""
        if isinstance(error, IncompleteRead):
            return Unreachable(
                f"the model server at {self.label} closed the connection before the end of its answer",
                mend="its log may say why; ask again",
            )
        why = (error.strerror if isinstance(error, OSError) else "") or str(error)
        is_silent = isinstance(error, TimeoutError) or getattr(error, "errno", 0) == errno.EHOSTUNREACH
        kind = NoResponse if is_silent else Unreachable
        return kind(f"the model server at {self.label} cannot be reached", why=why or type(error).__name__)


class ServerConnection:
    """A connection for one request, which another thread may end."""

    def __init__(self, server: ModelServer, connected: socket.socket, host: str, port: int) -> None:
        """``connected``: to the server, whose name and port the request mentions."""
        self._server = server
        self._socket = connected
        self._host = host
        self._port = port
        self._response: ResponseReader | None = None
        self._is_reused = False
        self._is_ended = False
        self._is_released = False
        """The socket is closed, or belongs to the next request."""
        self._ending = threading.Lock()
        self.opened_at = time.monotonic()

    def ask(
        self, method: str, path: str, body: bytes | None = None, *, is_beside: bool = False, may_keep: bool = False
    ) -> ResponseReader:
        """Send the request and return the answer once its headers are there.

        ``is_beside``: the path is not below ``/v1``. ``may_keep``: ``detach`` may follow.

        Raises:
            Unreachable: the server ends the connection without an answer.
            AtollError: the API key cannot be read.
        """
        headers = "Accept-Encoding: identity\r\nContent-Type: application/json\r\n"
        if body is not None:
            headers += f"Content-Length: {len(body)}\r\n"
        if not may_keep:
            headers += "Connection: close\r\n"
        if key := self._server.api_key():
            headers += f"Authorization: Bearer {key}\r\n"
        try:
            target = _format_target(self._server.url, path, self._host, self._port, is_beside=is_beside)
            response = self._send(f"{method} {target}{headers}\r\n".encode() + (body or b""))
        except (OSError, HTTPException) as error:
            raise self._server.unreachable(error) from None
        if may_keep:
            self._response = response
        return response

    def _send(self, request: bytes) -> ResponseReader:
        # A server may refuse a request, and close the connection, before it has read the body.
        try:  # noqa: SIM105 - for every request, and quicker than ``suppress``
            self._socket.sendall(request)
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            pass
        if not self._is_reused:
            return ResponseReader(self._socket)
        try:
            response = ResponseReader(self._socket)
        except (ConnectionError, ssl.SSLEOFError):
            if self._is_ended:
                raise
        else:
            if response.awaits_body:  # a server with Nagle's algorithm holds it back until its headers are acknowledged
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            return response
        self._reconnect()  # the server may have closed the idle connection while the request was on its way
        return self._send(request)

    def _reconnect(self) -> None:
        fresh = self._server.connect()
        with self._ending:
            self._socket.close()
            self._socket = fresh._socket  # noqa: SLF001 - of this class
            self._is_reused = False
            if self._is_ended:
                raise ConnectionAbortedError

    def is_silent(self) -> bool:
        """Whether the server has neither closed this idle connection nor written to it."""
        watch = select.poll()
        watch.register(self._socket, select.POLLIN)
        return not watch.poll(0)

    def detach(self) -> "ServerConnection | None":
        """Return a connection for another request with the same socket; None if it cannot take one."""
        response = self._response
        if response is None or not response.is_reusable or self._socket.family == socket.AF_UNIX:
            return None
        if response.headers.get("server") == LLAMA_CPP:  # each idle connection occupies one of its few threads
            return None
        with self._ending:
            if self._is_ended:
                return None
            self._is_released = True
        kept = ServerConnection(self._server, self._socket, self._host, self._port)
        kept.opened_at = self.opened_at
        kept._is_reused = True
        return kept

    def end(self) -> None:
        """Abort the connection: the thread that waits for the server gets an error, and the server notices too."""
        with self._ending, suppress(OSError):  # it has ended by itself
            self._is_ended = True
            if not self._is_released:
                # Without a reset, a server that waits for room to write would go on waiting for a minute.
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                # ``SSLSocket.shutdown`` would discard the TLS state that the other thread still uses.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection, unless it is detached."""
        with self._ending:
            if not self._is_released:
                self._is_released = True
                self._socket.close()

    def __enter__(self) -> Self:
        """Close the connection afterwards."""
        return self

    def __exit__(self, *_: object) -> None:
        """As ``close``."""
        self.close()


@lru_cache
def _format_target(url: str, path: str, host: str, port: int, *, is_beside: bool) -> str:
    """Return the request line after the method, and the ``Host`` header."""
    prefix = urlsplit(url).path.rstrip("/") or "/v1"
    if is_beside:
        prefix = prefix.removesuffix("/v1")
    authority = host.encode("idna").decode()
    if ":" in host:
        authority = f"[{host.partition('%')[0]}]"
    if port != HTTP_PORT:
        authority += f":{port}"
    if re.search(r"[^!-~]", authority + prefix + path):
        raise InvalidURL("its url has a space or another character that must be percent-encoded")
    return f"{prefix}{path} HTTP/1.1\r\nHost: {authority}\r\n"

"""Requests to this site's HTTP endpoint, as any application would make them."""

import argparse
import http.client
import json
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from agent.cli.shared.client import AdminClient, error_from, read_body
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.text_files import read_line, unreadable
from agent.config.field_validators import is_loopback
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.text_file_encoding import plain_pem
from agent.logic.serving.error_responses import TooLarge
from agent.wire.answers.application_tokens import OperatorToken
from agent.wire.answers.status import ModelsStatus


@dataclass(slots=True)
class Gateway:
    """A site's port for applications."""

    address: str
    """``host:port``."""
    context: ssl.SSLContext | None
    """None: plain HTTP."""
    admin: AdminClient | None = None
    """The site's admin socket, if the user operates it."""
    operator_token: str = field(default="", repr=False)
    """For requests that bring no token; empty if the site needs none."""

    def renew_operator_token(self) -> None:
        """Ask the site for the operator's token, if the user operates it."""
        if self.admin is not None:
            with suppress(NotFound):  # an earlier release still runs
                self.operator_token = OperatorToken.read(self.admin.get("/1/applications/operator-token")).token


Endpoint = Gateway | AdminClient
"""A gateway, or a login whose site passes requests on to its gateway."""

ANSWER_BYTES_MAX = 256 << 20
"""Far above what a site sends by default."""
TOKEN_CHARS_MAX = 200
TOKEN_FILE_BYTES_MAX = 1 << 16
"""Far above any; refuses a device or another file given by mistake."""
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "": "127.0.0.1", "::": "::1", "[::]": "::1"}  # noqa: S104 - read, not bound


@contextmanager
def gateway_response(
    args: argparse.Namespace,
    path: str,
    body: bytes | None,
    headers: Mapping[str, str],
    endpoint: Endpoint | None = None,
) -> Iterator[tuple[http.client.HTTPResponse, float]]:
    """Send a request; return the response and when the request was sent (``time.perf_counter``).

    The caller reads the response's body within the block.

    Args:
        args: the command's arguments for the site, token, residency label and time.
        path: what is requested.
        body: the request's body; None makes it a GET.
        headers: those that describe the body.
        endpoint: of ``endpoint_of``, to look it up only once for many requests.

    Raises:
        AtollError: there was no answer, or an error.
    """
    headers = dict(headers)
    if args.residency:
        headers["Atoll-Residency"] = ",".join(args.residency)
    if args.token_file is not None:
        headers["Authorization"] = f"Bearer {_token(args.token_file)}"
    elif token := getattr(args, "token", None):  # of ``agent.client``
        headers["Authorization"] = f"Bearer {quote(token.strip())}"
    endpoint = endpoint or endpoint_of(args)
    method = "GET" if body is None else "POST"
    if isinstance(endpoint, AdminClient):
        sent_at = time.perf_counter()
        with endpoint.exchange(method, f"/1/gateway{path}", body, headers, args.timeout) as response:
            if response.status != http.client.OK:
                raise _error_over_login(response, read_body(response, ANSWER_BYTES_MAX))
            yield response, sent_at
        return
    address, context = endpoint.address, endpoint.context
    connection = _connection_to(address, context, args.timeout)
    is_answered = False
    try:
        sent_at = time.perf_counter()
        response = _send(connection, endpoint, method, path, body, headers)
        if response.status != http.client.OK:
            raise error_of(response, read_body(response, ANSWER_BYTES_MAX))
        is_answered = True
        yield response, sent_at
    except (OSError, http.client.HTTPException) as error:
        if is_answered and isinstance(error, BrokenPipeError):
            raise  # the reader of standard output has closed it
        raise Unreachable(
            f"no response from {'http' if context is None else 'https'}://{address}",
            why=str(error) or type(error).__name__,
            mend="`atoll status` shows whether the gateway runs, and where",
        ) from error
    finally:
        connection.close()


def _send(
    connection: http.client.HTTPConnection,
    gateway: Gateway,
    method: str,
    path: str,
    body: bytes | None,
    headers: Mapping[str, str],
) -> http.client.HTTPResponse:
    def send() -> http.client.HTTPResponse:
        own = {"Authorization": f"Bearer {gateway.operator_token}"} if gateway.operator_token else {}
        connection.request(method, path, body, {**own, **headers})
        return connection.getresponse()

    response = send()
    # During a long series of requests, the agent may restart, or get its first application.
    if response.status == http.client.UNAUTHORIZED and "Authorization" not in headers:
        gateway.renew_operator_token()
        if gateway.operator_token:
            connection.close()
            return send()
    return response


def _connection_to(address: str, context: ssl.SSLContext | None, timeout_s: float) -> http.client.HTTPConnection:
    host, _, port = address.rpartition(":")
    host = _WILDCARDS.get(host, host).strip("[]")
    if not port.isdecimal():
        raise UsageError(f"{address!r} is not HOST:PORT")
    if context is None:
        return http.client.HTTPConnection(host, int(port), timeout=timeout_s)
    return http.client.HTTPSConnection(host, int(port), timeout=timeout_s, context=context)


def _error_over_login(response: http.client.HTTPResponse, body: bytes) -> AtollError:
    """The error may be the site's own, which has not passed the request on."""
    with suppress(KeyError, TypeError, ValueError):
        answer = json.loads(body)
        if isinstance(answer["error"], dict) and "what" in answer["error"]:
            return error_from(response.status, answer)
    return error_of(response, body)


def error_of(response: http.client.HTTPResponse, body: bytes) -> AtollError:  # noqa: PLR0911 - one for each status
    """Return the error that a response means."""
    try:
        answer = json.loads(body)
    except ValueError:
        answer = None
    why = error_text(answer)
    status = response.status
    what = f"the request was not served ({status} {response.reason})"
    match status:
        case 401 | 403:
            explained = "`atoll route explain` says why each site cannot serve it"
            mend = "give --token-file FILE, or token= in Python" if status == 401 else explained  # noqa: PLR2004
            return Refused(what, why=why, mend="" if "lacks the scope" in why else mend)
        case 404:
            return NotFound(what, why=why, mend="`atoll model list` shows what there is")
        case 413:
            return TooLarge(what, why=why)
        case 429:
            wait = response.headers.get("Retry-After", "")
            return Busy(what, why=why, retry_after_s=float(wait) if wait.isdecimal() else 1.0)
        case 503 | 504:
            return Busy(what, why=why, mend="try again, or see `atoll route explain`")
        case _ if status < 500:  # noqa: PLR2004 - HTTP's own border between the two sides
            return UsageError(what, why=why)
        case _:
            mend = "see the agent's log, or `atoll model logs NAME` if the model is Python code"
            return AtollError(what, why=why, mend=mend)


def error_text(answer: object) -> str:
    """Return the text of an error object, in the form of ``/v2`` or of ``/v1``; empty if it is none."""
    found = answer.get("error", "") if isinstance(answer, dict) else ""
    return str(found.get("message", "") if isinstance(found, dict) else found)


def endpoint_of(args: argparse.Namespace) -> Endpoint:
    """Return how the command's site takes requests."""
    if args.url:
        scheme, is_url, rest = args.url.rpartition("://")
        context = ssl.create_default_context() if scheme == "https" else None
        address = rest.rstrip("/") if is_url else args.url
        if is_url and not re.search(r"/|:[^]]*$", address):  # a URL may leave out its usual port
            address += ":443" if context else ":80"
        if context is None and (args.token_file or vars(args).get("token")) and not args.plain_http:
            _require_loopback(address)
        return Gateway(address, context)
    client: AdminClient = args.find_admin() if "find_admin" in args else admin_client(args)  # of ``agent.client``
    if client.is_login:
        return client
    status = ModelsStatus.read(client.get("/1/status"))
    gateway = Gateway(status.http, None, client)
    if status.is_token_required:
        gateway.renew_operator_token()
    if not (shown := status.http_certificate):
        return gateway
    context = gateway.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # trust exactly this certificate, whatever name it has
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        pem = plain_pem(Path(shown).read_bytes())
        context.load_verify_locations(cadata=pem.decode("ascii", "ignore"))
    except ssl.SSLError as error:
        raise UsageError(f"{shown} is not a PEM certificate", why=error.reason or "") from None
    except OSError as error:
        raise unreadable(shown, error) from None
    return gateway


def _require_loopback(address: str) -> None:
    host = address.rpartition(":")[0]
    if host and not is_loopback(_WILDCARDS.get(host, host).strip("[]")):
        raise UsageError(
            f"the token would go to {address} unencrypted",
            mend="use https://; or give --plain-http, or plain_http=True in Python, if you trust the network",
        )


def _token(source: Path) -> str:
    token = read_line(source, TOKEN_FILE_BYTES_MAX).strip()
    if not (token.isascii() and token.isprintable() and 0 < len(token) <= TOKEN_CHARS_MAX):
        raise UsageError(f"{source} holds no token", mend="put the token on its first line")
    return token

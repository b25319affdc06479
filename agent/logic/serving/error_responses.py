"""HTTP status and body of each error.

Every error is answered with ``{"error": "<text>"}``; a 4xx status means that the caller can fix it, 5xx that
this site or another one failed.
"""

import orjson

from agent.foundation.errors import AtollError, Busy, Malformed, NotFound, Refused, Unreachable, UsageError

OK, CLIENT_ERROR, FORBIDDEN, SERVER_ERROR, UNAVAILABLE = 200, 400, 403, 500, 503
CANCELLED = 499
"""Status of a request whose caller has gone, as nginx logs it."""
CALL_LIMITED = 402
"""The status that a request counts with if a limit has refused a call of its model's code. Its client gets 429."""
INTERNAL_ERROR = "internal error of the gateway; see its log"
END_THE_WAIT = (
    "start the sites that atoll witnesses list names; if they are lost, run atoll witnesses skip at this site"
)
ERROR_CHARS_MAX = 1000
"""Longest error text; ONNX Runtime quotes whole graphs in some messages."""


class TooLarge(UsageError):
    """The body exceeds the limit named in the message."""


class TooSlow(UsageError):
    """The caller did not send its request in time."""


class UnknownEncoding(UsageError):
    """The body's Content-Encoding is not supported."""


class PromptTooLong(UsageError):
    """The prompt has more tokens than a language model takes."""

    code = "context_length_exceeded"


class EngineCrashed(UsageError):
    """The request is taken to have crashed a language model's engine. Its status keeps clients from repeating it."""

    code = "engine_crashed"

    def __init__(self) -> None:
        super().__init__(
            "this request has crashed the model's engine, so it is not run again",
            why="the engine failed while it had this request, and no other one explains that",
            mend="change its unusual parameters or its prompt; the operator finds the failure with atoll model logs",
        )


class DeadlineExceeded(AtollError):
    """The request's deadline passed before the answer was ready."""


class RequestLost(AtollError):
    """Workers crashed while they ran the request, so it is not retried."""


class MemoryShortage(AtollError):
    """A run has lacked memory. That depends on the site and the moment, so it is never the request's fault."""

    code = "out_of_memory"


class OverLimit(Busy):
    """The application is beyond one of its own limits."""

    code = "rate_limit_exceeded"

    def __init__(self, what: str, *, mend: str, headers: dict[str, str]) -> None:
        """As the base; ``headers`` tell the client what is left, and when to try again."""
        super().__init__(what, mend=mend)
        self.headers = headers


class ApplicationPaused(OverLimit):
    """Its requests keep crashing the model's engine."""

    code = "application_paused"

    def __init__(self, wait_s: int) -> None:
        super().__init__(
            "this application is paused for this model, because its requests keep crashing the engine",
            mend=f"stop sending those that got the error {EngineCrashed.code}, and try again in {wait_s} s",
            headers={"Retry-After": str(wait_s)},
        )


class ShareUsedUp(OverLimit):
    """A site that is cut off has used its share of a limit, which is not the application's fault."""


class QuotaUsedUp(OverLimit):
    """A retry is futile until the day or month ends."""

    code = "insufficient_quota"


class KeyReused(UsageError):
    """The idempotency key was used for another request."""


class KeySpent(AtollError):
    """The request with this idempotency key ran, or may have run, and its answer is not available."""


_REALM = 'Bearer realm="atoll"'
"""Every challenge names its realm (RFC 9110, section 11.5)."""


class Unauthenticated(UsageError):
    """A token is missing, or the one given is not valid."""

    def __init__(self, what: str, *, why: str = "", mend: str = "", reason: str) -> None:
        """As the base; ``reason`` is one word: missing, malformed, unknown or expired."""
        super().__init__(what, why=why, mend=mend)
        self.reason = reason

    @property
    def challenge(self) -> str:
        """The ``WWW-Authenticate`` header (RFC 6750, section 3: no error where nothing was given)."""
        return _REALM if self.reason == "missing" else f'{_REALM}, error="invalid_token"'


class ScopeLacking(Refused):
    """The token is valid but lacks a scope."""

    def __init__(self, what: str, *, why: str = "", mend: str = "", scope: str) -> None:
        """As the base; ``scope`` is one that would be sufficient."""
        super().__init__(what, why=why, mend=mend)
        self.scope = scope

    @property
    def challenge(self) -> str:
        """The ``WWW-Authenticate`` header; the model name is quoted (RFC 9110)."""
        scope = "".join(c for c in self.scope if c.isascii() and c.isprintable() and c not in '"\\')
        return f'{_REALM}, error="insufficient_scope", scope="{scope}"'


class TokenOutsideResidency(Refused):
    """The token is valid, but not in this site's jurisdiction."""


_STATUS: tuple[tuple[type[AtollError], int], ...] = (
    (TooLarge, 413),
    (TooSlow, 408),
    (UnknownEncoding, 415),
    (Unauthenticated, 401),
    (NotFound, 404),
    (Refused, 403),
    (KeyReused, 422),
    (KeySpent, 409),
    (OverLimit, 429),
    (Busy, 503),
    (RequestLost, 503),
    (MemoryShortage, 503),
    (UsageError, 400),
    (Malformed, 400),
    (Unreachable, 503),
    (DeadlineExceeded, 504),
)


def deadline_exceeded() -> DeadlineExceeded:
    """Return the error for a request that was not answered in time."""
    return DeadlineExceeded("the deadline passed before the response was ready")


def site_starting() -> Busy:
    """Return the error for a request that arrives before the gateway can handle it."""
    return Busy("the site is starting", mend="try again later")


def witnesses_awaited() -> Busy:
    """Return the error for a token or key that may have been revoked since the site's backup."""
    return Busy(
        "this site cannot check credentials yet",
        why="it was restored or damaged, and waits for other sites to say what was revoked",
        mend=END_THE_WAIT,
    )


def status_of(error: AtollError) -> int:
    """Return the HTTP status of an error; 500 for a fault of this site."""
    return next((status for kind, status in _STATUS if isinstance(error, kind)), 500)


def error_of(status: int, text: str) -> AtollError:
    """Rebuild the error from another process's or site's answer."""
    if status in (429, 503):
        return Busy(text)
    kind = next((kind for kind, number in _STATUS if number == status), None)
    if kind is None:
        kind = UsageError if CLIENT_ERROR <= status < SERVER_ERROR else Unreachable
    return kind(text)


def error_body(text: str, code: str = "") -> bytes:
    """Encode the protocol's error object, with shortened text; ``code`` names some errors for programs."""
    return orjson.dumps({"error": error_text(text)} | ({"code": code} if code else {}))


def error_message(body: bytes) -> str:
    """Return the text of an error object, or the body itself if the body is not an error object."""
    try:
        return str(orjson.loads(body)["error"])
    except (orjson.JSONDecodeError, KeyError, TypeError):
        return body[:ERROR_CHARS_MAX].decode("utf-8", "replace")


def is_memory_shortage(body: bytes) -> bool:
    """Whether ``error_body`` has made this for a ``MemoryShortage``."""
    return has_code(body, MemoryShortage.code)


def has_code(body: bytes, code: str) -> bool:
    """Whether ``error_body`` has made this with that code."""
    return body.endswith(f'"code":"{code}"}}'.encode())


def error_text(text: str) -> str:
    """Return the text as valid UTF-8 with at most ``ERROR_CHARS_MAX`` characters."""
    clean = text.encode("utf-8", "replace").decode()
    return clean if len(clean) <= ERROR_CHARS_MAX else clean[: ERROR_CHARS_MAX - 1] + "…"

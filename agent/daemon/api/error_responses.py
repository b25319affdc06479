"""The admin API's responses for errors."""

from aiohttp import web

from agent.daemon.api.json_bodies import Json, answer
from agent.foundation.errors import (
    AtollError,
    Busy,
    ConfigError,
    NotFound,
    OutcomeUnknown,
    Refused,
    RemoteFault,
    Unreachable,
    UsageError,
)


def failure(error: AtollError) -> web.Response:
    """The HTTP response for ``error``."""
    response = answer(error_body(error), _status_of(error))
    if isinstance(error, Busy):
        response.headers["Retry-After"] = str(max(1, round(error.retry_after_s)))
    return response


def late_failure(error: AtollError) -> Json:
    """The body for an error after the response has begun with 200: it holds the real status."""
    return {**error_body(error), "status": _status_of(error)}


def error_body(error: AtollError) -> Json:
    """The JSON body for ``error``."""
    fields = {"what": error.what, "why": error.why, "mend": error.mend}
    if error.code:
        fields["code"] = error.code
    return {"error": fields}


def _status_of(error: AtollError) -> int:
    match error:
        case Refused():
            return 403
        case NotFound():
            return 404
        case Busy() | Unreachable():
            return 503
        case UsageError() | RemoteFault():
            return 400
        case OutcomeUnknown() | ConfigError():
            return 409
        case _:
            return 503  # the store or the disk: mended by the operator, then tried again

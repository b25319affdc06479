"""Exceptions that uvloop and aiohttp log as errors when a connection ends, although nothing is wrong.

When a TLS connection is closed early (deadline passed, peer lost), it may still have data to decrypt. uvloop
then writes to the closed transport and logs that as a fatal error with a traceback (MagicStack/uvloop issue
506). No data is lost. And if a call is cancelled just as it connects, uvloop never reads the result of its handshake.

A stopping aiohttp server waits a while for each open request. If the request ends in the same turn of the loop as that
wait, aiohttp sends the answer, and then fails to wake the waiter that it has just cancelled.

Python 3.14 reports the failure of a shielded task whose waiter was cancelled, such as a call that has timed out and is
then refused. Earlier versions drop it.
"""

import asyncio
import logging
from traceback import extract_tb
from typing import Any, Final

_CLOSED: Final = "the handler is closed"
_FATAL: Final = "Fatal error on SSL protocol"
_UNREAD: Final = "Future exception was never retrieved"

_log = logging.getLogger("atoll.connections")


def is_closed_connection(error: BaseException | None) -> bool:
    """Whether uvloop has refused to write to a connection that the peer has just closed."""
    return isinstance(error, RuntimeError) and _CLOSED in str(error)


def is_abandoned_failure(context: dict[str, Any]) -> bool:
    """Whether the loop reports the failure of a shielded task, for which its caller has stopped waiting."""
    return str(context.get("message")).endswith("exception in shielded future")


def handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle the loop's exceptions: log the harmless ones at debug level, all others as asyncio does."""
    error = context.get("exception")
    if is_closed_connection(error) and context.get("message") == _FATAL:
        _log.debug("a connection was closed before all that came over it was read: %s", error)
    elif isinstance(error, ConnectionError) and context.get("message") == _UNREAD:
        _log.debug("a connection that nobody waits for has ended: %r", error)
    elif is_abandoned_failure(context):
        _log.debug("a task that nobody waits for has failed: %r", error)
    else:
        loop.default_exception_handler(context)


def ignore_answers_at_shutdown() -> None:
    """Keep all HTTP servers of this process from logging an answer at their last moment as an error."""
    logging.getLogger("aiohttp.server").addFilter(_is_real_error)


def _is_real_error(record: logging.LogRecord) -> bool:
    _, error, traceback = record.exc_info or (None, None, None)
    if not isinstance(error, asyncio.InvalidStateError):
        return True
    return not all(frame.filename.endswith("aiohttp/web_protocol.py") for frame in extract_tb(traceback))

"""``atoll stream watch``: prints the events of a stream, as an application reads them from the gateway."""

import argparse
import json
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPResponse
from itertools import islice
from typing import Any
from urllib.parse import quote

from agent.cli.models.gateway_request import gateway_response
from agent.cli.shared.output import clean, utc
from agent.features.streams.logic.gaps import GAP, describe_gap
from agent.foundation.errors import AtollError, NotFound, Refused, Unreachable

LINE_BYTES_MAX = 128 << 10
"""Twice the largest event."""
RETRY_S = 1.0
_NOT_LISTED = ("id", "site", "stream", "at", "source", "event", "model", "version", "box")


def watch(args: argparse.Namespace) -> int:
    """Print one line for each event, and fail if some were lost."""
    args.residency = ()
    has_gap = False
    with closing(read_events(args, args.name, args.after, tell=partial(print, file=sys.stderr))) as events:
        for event in islice(events, args.count):
            print(json.dumps(event) if args.json else clean(_line(event)), flush=True)
            has_gap |= event["event"] == GAP
    return int(has_gap)


def _line(event: dict[str, Any]) -> str:
    if event["event"] == GAP:
        return describe_gap(event)
    details = (
        f"{key}={value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for key, value in event.items()
        if key not in _NOT_LISTED
    )
    return f"{utc(event['at'], with_seconds=True)}  {event['source']}  {event['event']:<7}  {' '.join(details)}"


def read_kept_events(args: argparse.Namespace, stream: str, after: int) -> Iterator[dict[str, Any]]:
    """Yield the past events after an id, or raise ``NotFound`` if some of them are lost."""
    for event in read_events(args, stream, after, until=newest_id(args, stream)):
        if event["event"] == GAP:
            raise NotFound(
                describe_gap(event), mend="ask for the events after that id, or after 0 for all that are kept"
            )
        yield event


def newest_id(args: argparse.Namespace, stream: str) -> int:
    """Return the id that all future events follow."""
    with _response(args, stream, None) as response:
        line = response.readline(LINE_BYTES_MAX)
    if not (line.startswith(b"id:") and line.endswith(b"\n")):
        raise Unreachable("the site has sent no events", why="it may be stopping", mend="try again")
    return int(line.removeprefix(b"id:"))


def read_events(
    args: argparse.Namespace,
    stream: str,
    after: int | None,
    *,
    until: int | None = None,
    tell: Callable[[str], None] = lambda _: None,
) -> Generator[dict[str, Any], None, None]:
    """Yield events, up to the past id ``until`` or without end; if the connection ends, resume after the last one."""
    heard_at = None
    while True:
        try:
            with _response(args, stream, after) as response:
                tell("watching; Ctrl-C ends it" if heard_at is None else "connected again")
                fields: dict[bytes, bytes] = {}
                while line := response.readline(LINE_BYTES_MAX):
                    heard_at = time.monotonic()
                    key, _colon, value = line.partition(b":")
                    fields[key] = value
                    if line == b"\n":  # only a complete event counts
                        after = int(fields[b"id"])
                        if data := fields.pop(b"data", None):
                            yield json.loads(data)
                    # That id may be another stream's. A site sends a comment only when it has no event to send.
                    if until is not None and (line == b":\n" or (after or 0) >= until):
                        return
        except AtollError as error:
            if heard_at is None or isinstance(error, Refused) or time.monotonic() - heard_at > args.timeout:
                raise
        time.sleep(RETRY_S)


@contextmanager
def _response(args: argparse.Namespace, stream: str, after: int | None) -> Iterator[HTTPResponse]:
    headers = {} if after is None else {"Last-Event-ID": str(after)}
    try:
        with gateway_response(args, f"/v2/streams/{quote(stream, safe='')}/events", None, headers) as (response, _):
            yield response
    except NotFound as error:  # without the advice for models
        raise NotFound(error.why or error.what) from None

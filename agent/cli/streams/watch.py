"""``atoll stream watch``: prints the events of a stream, as an application reads them from the gateway."""

import argparse
import json
import sys
import time
from collections.abc import Generator
from contextlib import closing
from itertools import islice
from typing import Any

from agent.cli.models.gateway_request import gateway_response
from agent.cli.shared.output import clean, utc
from agent.foundation.errors import AtollError, NotFound, Refused

LINE_BYTES_MAX = 128 << 10
"""Twice the largest event."""
RETRY_S = 1.0
_NOT_LISTED = ("id", "site", "stream", "at", "source", "event", "model", "version", "box")


def watch(args: argparse.Namespace) -> int:
    """Print one line for each event."""
    args.residency = ()
    with closing(_events(args)) as events:
        for event in islice(events, args.count):
            print(json.dumps(event) if args.json else clean(_line(event)), flush=True)
    return 0


def _line(event: dict[str, Any]) -> str:
    details = (
        f"{key}={value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for key, value in event.items()
        if key not in _NOT_LISTED
    )
    return f"{utc(event['at'], with_seconds=True)}  {event['source']}  {event['event']:<7}  {' '.join(details)}"


def _events(args: argparse.Namespace) -> Generator[dict[str, Any], None, None]:
    """Yield events; if the connection ends, resume after the last one."""
    after, heard_at = args.after, None
    while True:
        headers = {} if after is None else {"Last-Event-ID": str(after)}
        try:
            with gateway_response(args, f"/v2/streams/{args.name}/events", None, headers) as (response, _):
                print("watching; Ctrl-C ends it" if heard_at is None else "connected again", file=sys.stderr)
                fields: dict[bytes, bytes] = {}
                while line := response.readline(LINE_BYTES_MAX):
                    heard_at = time.monotonic()
                    key, _colon, value = line.partition(b":")
                    fields[key] = value
                    if line == b"\n":  # only a complete event counts
                        after = int(fields[b"id"])
                        if data := fields.pop(b"data", None):
                            yield json.loads(data)
        except AtollError as error:
            if heard_at is None or isinstance(error, Refused) or time.monotonic() - heard_at > args.timeout:
                if isinstance(error, NotFound) and error.why:  # without the advice for models
                    raise NotFound(error.why) from None
                raise
        time.sleep(RETRY_S)

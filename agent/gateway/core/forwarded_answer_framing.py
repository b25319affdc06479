"""The encoding in which a site sends several answers to one request to another site.

Each answer is as a worker wrote it, after a header of fixed length. A site that accepts ``CONTENT_TYPE`` gets it if the
model gives several answers, and otherwise an ordinary response.
"""

import struct
from typing import NamedTuple

from aiohttp import StreamReader

from agent.foundation.errors import Malformed

CONTENT_TYPE = "application/vnd.atoll.answers"
_HEAD = struct.Struct("<HHiI")
"""Twice the length of its report, plus 1 if it is the last answer; its status; length of its JSON part (-1: all JSON);
and length of its body. The report and the body follow."""


class Frame(NamedTuple):
    """One answer."""

    status: int
    json_bytes: int | None
    body: bytes
    is_last: bool
    report: str = ""
    """See ``outcome_reports``; only for a site that has asked for it."""


def pack_frame(frame: Frame) -> bytes:
    """Encode an answer."""
    json_bytes = -1 if frame.json_bytes is None else frame.json_bytes
    report = frame.report.encode()
    return _HEAD.pack(2 * len(report) + frame.is_last, frame.status, json_bytes, len(frame.body)) + report + frame.body


async def read_frame(content: StreamReader, body_bytes_max: int) -> Frame:
    """Read the next answer.

    Raises:
        Malformed: it is larger than ``body_bytes_max``.
        asyncio.IncompleteReadError: the stream ends before.
    """
    marks, status, json_bytes, body_bytes = _HEAD.unpack(await content.readexactly(_HEAD.size))
    if body_bytes > body_bytes_max:
        raise Malformed(f"an answer of {body_bytes} bytes", why=f"the limit is {body_bytes_max}")
    report = await content.readexactly(marks >> 1)
    body = await content.readexactly(body_bytes)
    is_last = bool(marks & 1)
    return Frame(status, None if json_bytes < 0 else json_bytes, body, is_last, report.decode("ascii", "replace"))

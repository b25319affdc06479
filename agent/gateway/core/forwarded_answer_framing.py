"""The encoding in which a site sends several answers to one request to another site.

Each answer is as a worker wrote it, after a header of fixed length. A site that accepts ``CONTENT_TYPE`` gets it if the
model gives several answers, and otherwise an ordinary response.
"""

import struct
from typing import NamedTuple

from aiohttp import StreamReader

from agent.foundation.errors import Malformed

CONTENT_TYPE = "application/vnd.atoll.answers"
_HEAD = struct.Struct("<BBHiI")
"""Whether it is the last answer, length of its report, its status, length of its JSON part (-1: all JSON), and length
of its body. The report and the body follow."""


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
    return _HEAD.pack(frame.is_last, len(report), frame.status, json_bytes, len(frame.body)) + report + frame.body


async def read_frame(content: StreamReader, body_bytes_max: int) -> Frame:
    """Read the next answer.

    Raises:
        Malformed: it is larger than ``body_bytes_max``.
        asyncio.IncompleteReadError: the stream ends before.
    """
    is_last, report_bytes, status, json_bytes, body_bytes = _HEAD.unpack(await content.readexactly(_HEAD.size))
    if body_bytes > body_bytes_max:
        raise Malformed(f"an answer of {body_bytes} bytes", why=f"the limit is {body_bytes_max}")
    report = await content.readexactly(report_bytes)
    body = await content.readexactly(body_bytes)
    return Frame(status, None if json_bytes < 0 else json_bytes, body, bool(is_last), report.decode("ascii", "replace"))

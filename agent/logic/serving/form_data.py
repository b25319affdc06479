"""Parses HTML forms, as browsers and ``curl -F`` send them.

Source: RFC 7578 (``multipart/form-data``), RFC 2046 section 5.1 (multipart); WHATWG URL, section 5
(``application/x-www-form-urlencoded``).
"""

import logging
import re
from email.message import Message
from email.parser import HeaderParser
from email.utils import collapse_rfc2231_value
from urllib.parse import parse_qsl

from python_multipart import MultipartParser
from python_multipart.exceptions import FormParserError

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct

MULTIPART = "multipart/form-data"
URLENCODED = "application/x-www-form-urlencoded"
"""``curl -d`` names this type, whatever the body is."""
FIELDS_MAX = 1024
"""Far above any form; bounds the work for a body of nothing but separators."""
HEADER_BYTES_MAX = 8192
"""The limit for all headers of a field together; the same as for an HTTP header."""
HEADERS_MAX = 32
"""The most headers of a field. RFC 7578 allows three, and libraries add a few."""
_PARAMETER_ERRORS = (TypeError, ValueError)
"""What ``email`` raises for a parameter with a wrong character set or wrongly numbered parts (RFC 2231)."""

# The parser logs a warning for every malformed form, so a client could fill the log.
logging.getLogger("python_multipart").setLevel(logging.ERROR)


class FormField(Struct):
    """One field of a form; a name may occur several times."""

    name: str
    content: bytes


def read_multipart(body: bytes, content_type: str) -> list[FormField]:
    """Return the fields in their order, without files that a browser's user has not chosen.

    Raises:
        UsageError: the body is not such a form, or has too many fields.
    """
    header = Message()
    header["Content-Type"] = content_type
    try:
        boundary = header.get_boundary("").encode("utf-8", "replace")
    except _PARAMETER_ERRORS:
        boundary = b""
    if not boundary:
        raise UsageError(
            f"the Content-Type {MULTIPART} names no boundary",
            mend="let the client write this header itself, as curl -F does",
        )
    first = body.find(b"--" + boundary)  # what is before it means nothing
    if first < 0:
        raise UsageError("the form's boundary does not occur in the body")
    try:
        return _fields(body[first:], boundary)
    except UsageError:  # rare, and it copies the body
        return _fields(_unfolded(body[first:], boundary), boundary)


def _fields(body: bytes, boundary: bytes) -> list[FormField]:
    form, why = _Form(), ""
    try:
        form.read(body, boundary)
    except FormParserError as error:
        why = str(error)
    if not form.is_complete:
        raise UsageError(f"the form breaks off in its field {len(form.fields) + 1}", why=why)
    return form.fields


def _unfolded(body: bytes, boundary: bytes) -> bytes:
    """Return the body with each header on one line. E-mail libraries fold long headers, which the parser refuses."""
    lines = rb"(?:[^\r\n]+\r\n){0,%d}" % HEADER_BYTES_MAX
    head = re.compile(rb"(?:\A|\r\n)--" + re.escape(boundary) + rb"\r\n" + lines)
    return head.sub(lambda found: found[0].replace(b"\r\n ", b" ").replace(b"\r\n\t", b" "), body, FIELDS_MAX)


def read_urlencoded(body: bytes) -> list[FormField]:
    """Return the fields in their order; none if the body is something else."""
    try:
        pairs = parse_qsl(
            body.decode(),
            keep_blank_values=True,
            strict_parsing=True,
            errors="surrogateescape",
            max_num_fields=FIELDS_MAX,
        )
    except ValueError:
        return []
    return [FormField(name, value.encode("utf-8", "surrogateescape")) for name, value in pairs]


class _Form:
    """Collects the pieces that the parser reports into fields."""

    def __init__(self) -> None:
        self.fields: list[FormField] = []
        self.is_complete = False
        self._parts = 0
        self._head = bytearray()
        self._content: list[bytes] = []

    def read(self, body: bytes, boundary: bytes) -> None:
        MultipartParser(
            boundary,
            {
                "on_header_field": lambda data, start, end: self._add(data[start:end] + b":"),
                "on_header_value": lambda data, start, end: self._add(data[start:end]),
                "on_header_end": lambda: self._add(b"\r\n"),
                "on_part_data": lambda data, start, end: self._content.append(data[start:end]),
                "on_part_end": self._end_field,
                "on_end": self._end,
            },
            max_header_count=HEADERS_MAX,
            max_header_size=HEADER_BYTES_MAX,
        ).write(body)

    def _add(self, piece: bytes) -> None:
        self._head += piece
        if len(self._head) > HEADER_BYTES_MAX:
            raise FormParserError(f"its headers have more than {HEADER_BYTES_MAX} bytes")

    def _end_field(self) -> None:
        self._parts += 1
        if self._parts > FIELDS_MAX:
            raise UsageError(f"the form has more than {FIELDS_MAX} fields")
        # The library's own reader of parameters skips ``name*=``, which aiohttp sends for names outside ASCII.
        head = HeaderParser().parsestr(self._head.decode("utf-8", "replace"))
        try:
            field = FormField(_name(head, len(self.fields) + 1), b"".join(self._content))
            if field.content or head.get_filename() != "":
                self.fields.append(field)
        except _PARAMETER_ERRORS:
            raise FormParserError("its Content-Disposition is wrongly encoded") from None
        self._head, self._content = bytearray(), []

    def _end(self) -> None:
        self.is_complete = True


def _name(head: Message, number: int) -> str:
    name = head.get_param("name", None, "Content-Disposition")
    if name is None:
        raise UsageError(
            f"field {number} of the form has no name",
            mend='its header must have the form Content-Disposition: form-data; name="..."',
        )
    return collapse_rfc2231_value(name)

"""The text of a file that a person has written, with whatever editor, on whatever system.

Windows' Notepad and PowerShell save UTF-16 or put a byte-order mark before UTF-8, and end lines with CRLF.
All of these can be recognised from the bytes. Text in an old code page cannot, and is refused with its line: a
wrong guess would silently change a name or a passphrase.
"""

import codecs

from agent.foundation.errors import AtollError, UsageError

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16: it begins with the same two bytes
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b")
"""How XLSX and ODS, XLS, and gzip begin."""
CODE_PAGE = "cp1252"
"""Of a table that is not Unicode; Excel saves CSV in it in Western Europe and America."""
HEAD_BYTES = 64
"""Enough to see how a file is encoded."""
PAIRS_PER_ZERO_MAX = 8
"""Pairs of bytes for each zero in UTF-16; in Asian scripts only spaces, digits and line ends have zeros."""
INVISIBLE = "\ufeff\u200b\u2060\xad\x00\x1a"
"""What editors, messengers and old systems leave before or after a text."""


def encoding_of(head: bytes) -> str:
    """How a file is encoded that begins with ``head``: as its byte-order mark says, else UTF-8.

    UTF-16 without a mark has a zero in the same half of most pairs of bytes; other text has none, or a few that a
    program has left.
    """
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    pairs = head[: len(head) // 2 * 2]
    if pairs.count(0) * PAIRS_PER_ZERO_MAX > len(pairs) // 2:
        if all(pairs[::2]):
            return "utf-16-le"
        if all(pairs[1::2]):
            return "utf-16-be"
    return "utf-8"


def decode_text(data: bytes, source: object, error: type[AtollError] = UsageError) -> str:
    r"""The text with ``\n`` at the end of each line, without a mark before it.

    Args:
        data: the whole file.
        source: names it in the error.
        error: what is raised.

    Raises:
        AtollError: a character cannot be read; with its line and what to do.
    """
    encoding = encoding_of(data[:HEAD_BYTES])
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as wrong:
        before = data[: wrong.start].decode(encoding, "replace")
        line = before.count("\n") + 1
        found = data[wrong.start : wrong.start + 1]
        if encoding.startswith("utf-8"):
            shown = found.decode("cp1252", "replace")
            why = f"byte 0x{found.hex()} is not UTF-8; in Windows' code page 1252 it is {shown!r}"
        else:
            why = f"it begins as {encoding.upper()}, and is cut off or damaged there"
        raise error(
            f"{source} line {line} has a character that cannot be read",
            why=why,
            mend="save the file as UTF-8 (in an editor: Save as, Encoding: UTF-8)",
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n").strip(INVISIBLE)


def decode_spreadsheet(data: bytes, source: object) -> tuple[str, bool]:
    """Return the text of a table, and whether it is Unicode. If not, its letters outside ASCII may be wrong.

    Raises:
        UsageError: it is damaged, or is a workbook.
    """
    if data.startswith(_WORKBOOKS):
        raise UsageError(f"{source} is a workbook or an archive", mend="save the sheet as CSV")
    try:
        return decode_text(data, source), True
    except UsageError:
        if encoding_of(data[:HEAD_BYTES]) != "utf-8":
            raise
        return decode_text(data.decode(CODE_PAGE, "replace").encode(), source), False


def first_line(text: str) -> str:
    """The first line that is not blank, as it stands; empty if there is none."""
    return next((line for line in text.split("\n") if line.strip()), "")


def plain_pem(data: bytes) -> bytes:
    """A PEM file as libraries take it; one in UTF-8 without a mark is not touched."""
    encoding = encoding_of(data[:HEAD_BYTES])
    return data if encoding == "utf-8" else data.decode(encoding, "replace").encode()

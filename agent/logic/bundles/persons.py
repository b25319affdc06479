"""The key of a person: how it is written, and which spellings are equal or similar."""

import re
import unicodedata
from contextlib import suppress
from typing import Any, Final

from agent.logic.bundles.cell_values import MISSING, plain
from agent.logic.bundles.column_kinds import column_name

KEY_CHARS_MAX: Final = 256
"""As long as an e-mail address can be."""
_PADDING: Final = re.compile(r"^0+(?=\d)|(?<=\d)\.0+$")
_LETTERS: Final = str.maketrans({"œ": "oe", "æ": "ae", "ø": "o", "ł": "l", "đ": "d", "\u0131": "i"})
"""Unicode does not take these apart, but people type them in this way."""
JOINED_CHARS_MIN: Final = 6
"""From this length on, digits in other groups count as a spelling of the same number. 1-23 and 12-3 do not."""


def written_key(value: Any) -> str:
    """Return a cell as the text of a key; empty if it cannot be one."""
    if isinstance(value, str):
        with suppress(UnicodeEncodeError):
            value = value.encode(errors="surrogateescape")  # the bytes of a header as they were sent
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError:  # Python's clients and browsers write headers in Latin-1
            value = value.decode("cp1252", errors="replace")
    elif isinstance(value, float) and value.is_integer():
        value = int(value)
    text = str(value).strip() if isinstance(value, str | int | float) else ""
    return "" if text.lower() in MISSING or len(text) > KEY_CHARS_MAX else text.encode(errors="replace").decode()


def compared_key(key: str) -> str:
    """Return what is equal for all spellings of a key, such as 7, 007 and 7.0. Jobs group rows in the same way."""
    return _PADDING.sub("", column_name(plain(key)))


def without_accents(text: str) -> str:
    """Return a text in lower case, in which Müller, Mueller and Muller are equal."""
    text = column_name(plain(text))
    if not text.isascii():
        text = re.sub(r"[\u0300-\u036f]", "", unicodedata.normalize("NFD", text)).translate(_LETTERS)
    return re.sub(r"(?<=[aou])e", "", text)


def key_parts(key: str) -> list[str]:
    """Return the words and numbers of a key, without accents and punctuation."""
    return re.findall(r"\d+|[^\W\d_]+", without_accents(compared_key(key)))


def loose_forms(key: str) -> set[str]:
    """Return texts of which two keys share one if they may be spellings of each other, such as MRN8 and MRN-008."""
    parts = key_parts(key)
    joined = "".join(parts)
    if joined.isalpha():  # a name, whose words may be in any order
        return {joined, " ".join(sorted(parts))}
    forms = {" ".join(part.lstrip("0") or "0" for part in parts)} - {""}
    if len(joined) >= JOINED_CHARS_MIN:
        forms.add(joined)
    return forms

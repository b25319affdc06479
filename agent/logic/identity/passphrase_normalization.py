"""Normalises the passphrase of the cluster's root key.

A byte-order mark or white space added by an editor is removed, and accented letters are the same in
every Unicode encoding. Keys that were locked with the unchanged text of a file open too.
"""

import unicodedata

PASSPHRASE_CHARS_MIN = 8
"""NIST SP 800-63B 5.1.1.2. The key is kept offline, and scrypt slows down guessing."""
PASSPHRASE_CHARS_MAX = 1024
"""Further characters are ignored."""

_MARK = "\ufeff"
_ENDS = ("", " ", "  ", "\t")


def normalized(given: str) -> str:
    """The normalised passphrase, used to lock a new key."""
    text = unicodedata.normalize("NFC", given).replace("\N{NO-BREAK SPACE}", " ")
    return text.strip(f"{_MARK}\0 \t\r\n")[:PASSPHRASE_CHARS_MAX]


def candidates(given: str) -> tuple[str, ...]:
    """Variants with which a key may have been locked, the likeliest first.

    There are few, because each takes 0.1 s to try.
    """
    text = normalized(given)
    kept = (mark + text + end for mark in ("", _MARK) for end in _ENDS)
    apart = unicodedata.normalize("NFD", text)  # accents as macOS writes them
    unmarked = "".join(f"{letter}\0" for letter in text)  # UTF-16 without a mark, read as UTF-8
    tried = (text, given, *kept, apart, unmarked)
    return tuple(dict.fromkeys(form[:PASSPHRASE_CHARS_MAX] for form in tried))

"""Asks for a passphrase, or reads it from a file: of the cluster's root key, or of a backup."""

import getpass
import sys
import unicodedata
from pathlib import Path

from agent.cli.shared.text_files import read_line
from agent.foundation.errors import UsageError
from agent.logic.identity.passphrase_normalization import PASSPHRASE_CHARS_MIN, normalized

ROOT_KEY = "the cluster's root key"
OPTION = "--passphrase-file"
FILE_BYTES_MAX = 1 << 16
"""Far above any passphrase; refuses a device or another file given by mistake."""


def known_passphrase(source: Path | None, of: str = ROOT_KEY, option: str = OPTION) -> str:
    """The passphrase that opens ``of``: the first line of ``source``, which ``option`` names, else asked for.

    Raises:
        UsageError: there is no terminal to ask on, or the file cannot be read.
    """
    if source is not None:
        return read_line(source, FILE_BYTES_MAX)
    return _asked(f"Passphrase of {of}: ", of, option)


def new_passphrase(source: Path | None, of: str = ROOT_KEY) -> str:
    """A new passphrase for ``of``: the first line of ``source``, else asked for twice.

    Raises:
        UsageError: as ``known_passphrase``; or the two differ, or it is too short.
    """
    if source is not None:
        text = normalized(known_passphrase(source, of))
    else:
        text = normalized(_asked(f"Passphrase for {of}: ", of))
        if normalized(_asked("Again: ", of)) != text:
            raise UsageError("the two passphrases differ")
    if len(text) < PASSPHRASE_CHARS_MIN:
        raise UsageError(
            f"the passphrase has {len(text)} characters",
            why=(
                f"at least {PASSPHRASE_CHARS_MIN} are needed: "
                "whoever gets a copy of the file can try passphrases without limit"
            ),
            mend="choose a longer one" + (f" in the first line of {source}" if source else ""),
        )
    if any(unicodedata.category(letter) == "Cc" for letter in text):
        raise UsageError(
            "the passphrase has a control character",
            why="nobody could type it again",
            mend="write it again" + (f" into {source}, as plain text" if source else ""),
        )
    return text


def _asked(question: str, of: str, option: str = OPTION) -> str:
    if not sys.stdin.isatty():
        raise UsageError(
            f"{of} needs a passphrase", why="there is no terminal to prompt for it", mend=f"give {option} FILE"
        )
    text = getpass.getpass(question)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise UsageError(
            "the passphrase has a character that cannot be read",
            why="this terminal does not send UTF-8",
            mend=f"set the terminal to UTF-8, or give {option} FILE",
        ) from None
    return text

"""Opens text files of any encoding, also compressed with gzip.

Text that is not Unicode does not tell its code page, and detection errs on names and short words: charset-normalizer
takes Windows' Western European for Central European. Such a file is read as ``CODE_PAGE``. This is right for numbers,
and for names of columns and classes, because they match what the job names.
"""

import codecs
from gzip import GzipFile
from io import BufferedReader, TextIOWrapper
from pathlib import Path
from typing import TextIO

from agent.foundation.magic_numbers import GZIP
from agent.foundation.text_file_encoding import CODE_PAGE, HEAD_BYTES, encoding_of

READ_BYTES = 1 << 20


def open_bytes(path: Path) -> BufferedReader | GzipFile:
    """Open a file, which may be compressed."""
    with path.open("rb") as file:
        is_compressed = file.read(len(GZIP)) == GZIP
    return GzipFile(path) if is_compressed else path.open("rb")


def open_text(path: Path, encoding: str) -> TextIO:
    """Open the text of a file. Line ends stay as they are, because texts in quotation marks may have some."""
    return TextIOWrapper(open_bytes(path), encoding, "replace", newline="")


def encoding_of_file(path: Path) -> str:
    """Return the encoding of a file's text: UTF-8, UTF-16, UTF-32 or ``CODE_PAGE`` for all others."""
    with open_bytes(path) as file:
        encoding = encoding_of(file.read(HEAD_BYTES))
        file.seek(0)
        decoder = codecs.getincrementaldecoder(encoding)()
        try:
            while block := file.read(READ_BYTES):
                decoder.decode(block)
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            return CODE_PAGE
    return encoding

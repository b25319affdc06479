"""The errors that ``zipfile`` raises for damaged archives; it documents only the first."""

import lzma
import zlib
from typing import Final
from zipfile import BadZipFile

ZIP_ERRORS: Final = (BadZipFile, EOFError, OSError, OverflowError, RuntimeError, ValueError, lzma.LZMAError, zlib.error)

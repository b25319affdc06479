"""First bytes by which several modules recognize a file."""

from typing import Final

GZIP: Final = b"\x1f\x8b"
SQLITE: Final = b"SQLite format 3\0"
ZIP: Final = b"PK\3\4"
"""Also wheels, workbooks and PyTorch files."""

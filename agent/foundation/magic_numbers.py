"""First bytes by which several modules recognize a file."""

from typing import Final

SQLITE: Final = b"SQLite format 3\0"
ZIP: Final = b"PK\3\4"
"""Also wheels, workbooks and PyTorch files."""

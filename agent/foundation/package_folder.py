"""Where this copy of the program is, so that no module depends on its own depth in the package."""

from pathlib import Path
from typing import Final

import agent

PACKAGE_FOLDER: Final = Path(agent.__file__).parent
"""Symbolic links are not resolved, so it is a prefix of the file names in tracebacks."""

"""Builds the manual into each wheel, also into that of ``pip install --editable``; ``pyproject.toml`` names this file.

Installers put it into ``share/atoll/docs``, where the web UI looks for it. MkDocs is needed only for the build.
"""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ManualHook(BuildHookInterface):  # type: ignore[misc]  # hatchling is installed only for builds
    """See https://hatch.pypa.io/latest/plugins/build-hook/reference/."""

    _folder: TemporaryDirectory[str]

    def initialize(self, _version: str, build_data: dict[str, Any]) -> None:
        """Build the manual, and add it to the wheel's data."""
        self._folder = TemporaryDirectory()
        # The manual must not stop an installation. `make docs`, the tests and the wheel of a release are strict.
        options = ("--no-strict", f"--config-file={Path(self.root, 'mkdocs.yml')}", f"--site-dir={self._folder.name}")
        if subprocess.run([sys.executable, "-m", "mkdocs", "build", *options], check=False).returncode == 0:
            build_data["shared_data"][self._folder.name] = "share/atoll/docs"
        else:
            self.app.display_warning("the manual could not be built and is left out; `make docs` tries again")

    def finalize(self, _version: str, _build_data: dict[str, Any], _artifact_path: str) -> None:
        """Delete the built files."""
        self._folder.cleanup()

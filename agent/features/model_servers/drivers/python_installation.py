"""Finds the files of a Python program and of its environment, without running anything of it."""

import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.drivers.system.compiler_lookup import COMPILER_PATH
from agent.foundation.errors import ConfigError

INSTALL: Final = "install the engine and its Python where the agent's user can read them, such as in /opt"
_HEAD_BYTES: Final = 4096
_LONG_FIRST_LINE: Final = re.compile(r"""^'''exec' (?:"(/[^"]+)"|'(/[^']+)'|(/\S+)) """, re.MULTILINE)
"""pip, uv and conda start a script through ``/bin/sh`` if the path of its Python is long or has a blank."""
_PARTS: Final = ("bin", "lib", "lib64", "libexec", "include", "share", "pyvenv.cfg")
"""Of an environment. Its folder may be a project's, or ``/usr/local``, with other files beside these."""
_NOT_OF_CONDA_ENVIRONMENT: Final = ("envs", "pkgs", "var")
"""Other environments, downloads, and the data and sockets of servers."""


@dataclass(frozen=True, slots=True)
class PythonInstallation:
    """What a program needs to start."""

    paths: tuple[Path, ...]
    """To read; they exist."""
    python: Path
    """Runs the program. The other programs of its environment, such as ``ninja``, are beside it."""

    def find_package(self, name: str) -> Path | None:
        """Return the ``.dist-info`` folder of a package; ``name`` has ``_`` for ``-``."""
        libraries = (path for path in self.paths if path.name == "lib")
        return next(
            (found for path in libraries for found in path.glob(f"python3*/*-packages/{name}-*.dist-info")), None
        )

    def find_version(self, name: str) -> str:
        """Return a package's version without a suffix such as ``+cu130``; empty if it is not installed."""
        package = self.find_package(name)
        return "" if package is None else package.stem.removeprefix(f"{name}-").partition("+")[0]

    def has_headers(self, python: str) -> bool:
        """Whether extensions can be compiled for a Python such as ``python3.14``."""
        return any((path / python / "Python.h").exists() for path in self.paths if path.name == "include")


def find_installation(program: Path) -> PythonInstallation:
    """Find the environment of a script: a venv, a conda environment, or a Python's own.

    Raises:
        ConfigError: this user cannot run the script or its Python.
    """
    try:
        python = _find_interpreter(program.resolve())
        for needed in (program, python):
            if not os.access(needed, os.X_OK):
                why = f"{needed} is missing, or the agent's user may not run it"
                raise ConfigError(f"cannot start {program}", why=why, mend=INSTALL)
        homes = _read_homes(python.parent.parent / "pyvenv.cfg")
        parts = [part for folder in (python.parent, python.resolve().parent, *homes) for part in _list_parts(folder)]
    except OSError as error:
        raise ConfigError(f"cannot start {program}", why=f"{error.filename}: {error.strerror}", mend=INSTALL) from None
    paths = dict.fromkeys((program, python, *parts))
    return PythonInstallation(tuple(path for path in paths if os.access(path, os.F_OK)), python)


def _find_interpreter(script: Path) -> Path:
    """Return the program that runs a script. Its links are not resolved: a venv is known by the path of its Python."""
    with script.open("rb") as file:
        head = os.fsdecode(file.read(_HEAD_BYTES))
    words = head.partition("\n")[0].removeprefix("#!").split()
    if not head.startswith("#!") or not words:
        return script
    if found := _LONG_FIRST_LINE.search(head):
        return Path("".join(found.groups("")))
    if "'''exec' " in head and (beside := script.with_name("python")).exists():  # a relocatable venv of uv
        return beside
    if Path(words[0]).name == "env":
        name = next((word for word in words[1:] if not word.startswith("-") and "=" not in word), "")
        return Path(shutil.which(name, path=f"{script.parent}{os.pathsep}{COMPILER_PATH}") or script)
    return Path(words[0])


def _list_parts(programs: Path) -> list[Path]:
    """Return the parts of the environment that has its programs in this folder."""
    if programs.name != "bin":
        return []
    prefix = programs.parent
    if (prefix / "conda-meta").is_dir():  # its compilers and CUDA have further folders
        return [entry for entry in prefix.glob("[!.]*") if entry.name not in _NOT_OF_CONDA_ENVIRONMENT]
    return [prefix / part for part in _PARTS]


def _read_homes(settings: Path) -> list[Path]:
    """Return the folder of the Python from which a venv was made, if it is one."""
    if not settings.exists():
        return []
    pairs = (line.partition("=") for line in os.fsdecode(settings.read_bytes()).splitlines())
    return [Path(folder.strip()) for key, _, folder in pairs if key.strip() == "home"]

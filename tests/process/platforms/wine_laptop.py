"""A laptop with Windows: conda-forge's Python for Windows and PyPI's wheels for Windows, run by Debian's Wine."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path, PureWindowsPath
from typing import Any

from tests.debian_programs import ROOT
from tests.llama_cpp_programs import install

TOOLS = {"wine": ("wine", "wine64"), "x86_64-w64-mingw32-ld": ("binutils-mingw-w64-x86-64",)}
RANDOM_LIBRARY = "LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
"""Every library in Rust needs this function of Windows 10. Wine 8 has it only under its older name."""
COMMAND_S_MAX = 900.0


def windows_path(path: Path) -> str:
    return str(PureWindowsPath("Z:", path))


class WineLaptop:
    def __init__(self, folder: Path) -> None:
        self.home = folder / "Dätá Scientist"  # a blank, and letters that differ between Windows's encodings
        self._folder, self._python, self._prefix = folder, folder / "python", folder / "prefix"
        self._environment = {
            **{name: text for name, text in os.environ.items() if not name.startswith(("PYTHON", "XDG_", "ATOLL_"))},
            "ATOLL_TRACEBACK": "1",
            "KMP_AFFINITY": "disabled",  # Intel's OpenMP would ask for NUMA nodes, which Wine lacks
            "LANG": "C.UTF-8",
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "winedbg.exe=d;ucrtbase=n,b",  # no debugger waits; numpy needs Microsoft's C library
            "WINEPATH": f"{windows_path(self._python)};{windows_path(self._python / 'Library/bin')}",
            "WINEPREFIX": str(self._prefix),
        }

    def install(self, extras: str) -> None:
        """Install Wine, Python and Atoll's wheel."""
        if missing := [package for name, packages in TOOLS.items() if not shutil.which(name) for package in packages]:
            subprocess.run(["apt-get", "-qq", "update"], check=False)
            environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
            command = ["apt-get", "-qqy", "install", "--no-install-recommends", *missing]
            subprocess.run(command, env=environment, check=True)
        self.home.mkdir(parents=True)
        install(self._python, "python 3.11.*", platform="win-64")
        target = ("--python-platform", "x86_64-pc-windows-msvc", "--target", self._python / "Lib/site-packages")
        options = ("--quiet", "--constraint", ROOT / "constraints.txt", "--compile-bytecode", *target)
        subprocess.run([sys.executable, "-m", "uv", "pip", "install", *options, f"{ROOT}[{extras}]"], check=True)
        subprocess.run(["wine", "winecfg", "-v", "win10"], env=self._environment, check=True)
        self._add_random_library()

    def boot(self) -> None:
        """Start Wine's services once. Otherwise each command would, and they would hold its pipes open."""
        quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run(["wineserver", "--wait"], env=self._environment, check=True)
        for command in (["wineserver", "--persistent"], ["wine", "wineboot"]):
            subprocess.run(command, env=self._environment, check=True, **quiet)

    def _add_random_library(self) -> None:
        definition, empty = self._folder / "random.def", self._folder / "empty.o"
        definition.write_text(RANDOM_LIBRARY)
        library = self._prefix / "drive_c/windows/system32/bcryptprimitives.dll"
        subprocess.run(["x86_64-w64-mingw32-as", "-o", empty, os.devnull], check=True)
        subprocess.run(["x86_64-w64-mingw32-ld", "--shared", "-e", "0", "-o", library, empty, definition], check=True)

    def python(self, *arguments: str, ok: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            ["wine", self._python / "python.exe", *arguments],
            cwd=self.home,
            env=self._environment,
            input="",
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=COMMAND_S_MAX,
            check=False,
        )
        assert not ok or done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done

    def cli(self, *arguments: str, ok: bool = True) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "agent", *arguments, ok=ok)

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cli(*arguments, "--json").stdout)

    def shut_down(self) -> None:
        """End the processes of this laptop's Wine."""
        subprocess.run(["wineserver", "--kill"], env=self._environment, check=False)

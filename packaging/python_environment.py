"""Makes the Debian package's folder ``/opt/atoll/versions/VERSION``: a Python of its own with the agent.

That is a copy of Debian's package ``python3.11``, so that the site needs no certain release of Debian or Ubuntu. No
program in the folder is run, so it can be made for another architecture. Neither root nor the final path is needed.
Equal inputs give equal bytes.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterable
from pathlib import Path

from architectures import AMD64, ROOT, Architecture, unpack_debian_packages
from build_lock import only_builder

HERE = Path(__file__).parent
BUILD = AMD64.build
VERSIONS = Path("/opt/atoll/versions")
CURRENT = VERSIONS.with_name("current")
TRAINING = Path("/opt/atoll/extras/train/site-packages")
"""PyTorch, which is a package of its own for all versions of the agent."""
AUDIO = Path("/opt/atoll/extras/audio/site-packages")
"""FFmpeg's libraries, likewise."""
GPU = Path("/opt/atoll/extras/gpu/site-packages")
"""ONNX Runtime and PyTorch for NVIDIA's graphics cards, also for all versions.

A link, which exists while their files do.
"""
PYTHON = "python3.11"
SYSTEM_PYTHON = Path("/usr/bin", PYTHON)
"""Installs and compiles for every architecture: bytecode is the same for all."""
DEBIAN_PACKAGES = (
    f"{PYTHON}-minimal",
    f"lib{PYTHON}-minimal",
    f"lib{PYTHON}-stdlib",
    "libffi8",
    "libsqlite3-0",
    "libgomp1",
)
"""Those that have Python, ``OWN_LIBRARIES`` and OpenMP."""
OWN_LIBRARIES = {"_ctypes": "libffi.so.8", "_sqlite3": "libsqlite3.so.0"}
"""Those of Python's modules that a small system may lack."""
BASE = "python"
"""Folder with Python itself; around it is a virtual environment."""
PACKAGES = Path("lib", PYTHON, "site-packages")
CPU_RUNTIME = PACKAGES / "onnxruntime-cpu"
"""ONNX Runtime without graphics cards. Of the two builds, Python's path may have only one."""
MANUAL = Path("share/atoll/docs")
"""The manual as a site and as Markdown. It is part of a version, so that an upgrade brings its own."""
SMALL_EXTRAS = ("extensions", "images", "tracing")
"""Extras of ``pyproject.toml`` that are worth their few megabytes."""
MADE_AT = 315_532_800
"""Time of every file: 1 January 1980, as in wheels."""

_NOT_INSTALLED = ("hf-xet",)
"""Without it, Hugging Face's client downloads over plain HTTP."""
_UNUSED = (
    "__pycache__",
    "config-*",
    "idlelib",
    "lib2to3",
    "pydoc_data",
    "sitecustomize.py",
    "test",
    "tests",
    "tkinter",
    "turtledemo",
    "EXTERNALLY-MANAGED",
    "_curses*",
    "_dbm*",
    "_tkinter*",
    "nis.*",
    "readline*",
    "_test*",
    "_xx*",
)
"""Parts of the standard library that the agent does not need."""
_PATHS = f"""\
import os, sys; sys.path += {{"{GPU}" if os.path.isdir("{GPU}") else f"{{sitedir}}/{CPU_RUNTIME.name}"}}.difference(sys.path)
{TRAINING}
{AUDIO}
"""  # noqa: E501 - embedded source keeps its own lines
"""Read by Python's module ``site``, which sets ``sitedir`` and may do so twice."""
_ONLY_FOR_PROGRAMS_IN_C = "onnxruntime/capi/libonnxruntime.so.*"
_RARELY_USED = r"/(pip|pygments|idlelib|ensurepip|distutils|f2py|transformers|quantization|tools)/"
"""Packages that are compiled each time, if ever."""


def version() -> str:
    """The agent's version."""
    found = re.search(r'__version__ = "(.+)"', (ROOT / "agent/__init__.py").read_text())
    assert found
    return found[1]


@only_builder()
def build(architecture: Architecture = AMD64) -> Path:
    """Make the folder, and return it. What the agent needs is made anew only if it has changed."""
    folder = architecture.build / "version"
    mark = architecture.build / "made-of"
    made_of = _fingerprint()
    is_known = mark.is_file() and mark.read_text() == made_of
    if not is_known:
        shutil.rmtree(architecture.build, ignore_errors=True)
        architecture.build.mkdir(parents=True)
        _copy_python(_system_with_python(architecture), folder)
        table = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        extras = [requirement for name in SMALL_EXTRAS for requirement in table["optional-dependencies"][name]]
        install(architecture, folder / PACKAGES, [*_for_cpu(table["dependencies"]), *extras])
        _finish(architecture, folder)
        compile_modules(folder, folder, CURRENT)
        mark.write_text(made_of)
    _install_agent(architecture, folder)
    build_manual(folder / MANUAL)
    (folder / "pyvenv.cfg").write_text(f"home = {VERSIONS / version()}/{BASE}/bin\n")
    for path in (*folder.rglob("*"), folder):
        os.utime(path, (MADE_AT, MADE_AT), follow_symlinks=False)
    return folder


@only_builder()
def build_wheel(folder: Path) -> Path:
    """Write the agent's wheel into ``folder``, for machines that are no sites."""
    constraints = f"--build-constraint={ROOT}/constraints.txt"
    options = ("--quiet", "--wheel", "--no-create-gitignore", f"--python={sys.executable}", f"--out-dir={folder}")
    _run(sys.executable, "-m", "uv", "build", *options, constraints, ROOT)
    wheel = folder / f"atoll_agent-{version()}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as content:
        has_manual = any(name.endswith(f"{MANUAL}/index.html") for name in content.namelist())
    if not has_manual:
        wheel.unlink()
        sys.exit(f"{wheel.name} has no manual; `make docs` shows why it cannot be built")
    return wheel


def build_manual(folder: Path) -> None:
    """Write the manual into ``folder``; a broken link, or a page that the navigation lacks, is an error."""
    shutil.rmtree(folder, ignore_errors=True)
    # Not --quiet, which would hide the warnings from the strict mode, too.
    _run(sys.executable, "-m", "mkdocs", "build", f"--config-file={ROOT}/mkdocs.yml", f"--site-dir={folder}")


def install(
    architecture: Architecture, packages: Path, requirements: Iterable[str], *options: str, without: Iterable[str] = ()
) -> None:
    """Install into ``packages`` at the versions of ``constraints.txt``.

    The packages in ``without`` are left out even if others need them.
    """
    overrides, constraints = architecture.build / "overrides.txt", architecture.build / "constraints.txt"
    overrides.write_text("".join(f"{name}; sys_platform == 'none'\n" for name in (*_NOT_INSTALLED, *without)))
    replaced = tuple(f"{pin.partition('==')[0]}==" for pin in architecture.pins)
    pins = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith(replaced)]
    constraints.write_text("\n".join([*pins, *architecture.pins]))
    _run(
        sys.executable,
        "-m",
        "uv",
        "pip",
        "install",
        "--quiet",
        f"--python={SYSTEM_PYTHON}",
        f"--python-platform={architecture.machine}-manylinux_2_35",
        "--only-binary=:all:",
        "--no-binary=atoll-agent",
        f"--target={packages}",
        "--link-mode=copy",
        f"--constraint={constraints}",
        f"--build-constraint={ROOT}/constraints.txt",
        f"--override={overrides}",
        *options,
        *requirements,
    )
    shutil.rmtree(packages / "bin", ignore_errors=True)  # these programs would start this machine's Python
    (packages / ".lock").unlink(missing_ok=True)


def _fingerprint() -> str:
    if not Path("/usr/lib", PYTHON, "ssl.py").exists():
        sys.exit(f"{SYSTEM_PYTHON} is missing; on Debian 12: apt-get install python3.11")
    parts = (
        ROOT / "pyproject.toml",
        ROOT / "constraints.txt",
        SYSTEM_PYTHON,
        HERE / "architectures.py",
        Path(__file__),
    )
    digest = hashlib.sha256(version().encode())
    for path in parts:
        digest.update(path.read_bytes())
    return digest.hexdigest()


def _system_with_python(architecture: Architecture) -> Path:
    """The root folder of files among which is Debian's Python for this architecture."""
    if not architecture.is_foreign:
        return Path("/")
    unpack_debian_packages(architecture, DEBIAN_PACKAGES, architecture.build / "debian")
    return architecture.build / "debian"


def _copy_python(system: Path, folder: Path) -> None:
    base = folder / BASE
    (base / "bin").mkdir(parents=True)
    shutil.copy(system / "usr/bin" / PYTHON, base / "bin")
    libraries = base / "lib" / PYTHON
    shutil.copytree(system / "usr/lib" / PYTHON, libraries, ignore=shutil.ignore_patterns(*_UNUSED))
    for name, library in OWN_LIBRARIES.items():
        (found,) = system.glob(f"usr/lib/*/{library}")
        shutil.copy(found, libraries / "lib-dynload")
        (module,) = libraries.glob(f"lib-dynload/{name}.*")
        _run(Path(sys.executable).with_name("patchelf"), "--set-rpath", "$ORIGIN", module)
    (folder / PACKAGES).mkdir(parents=True)
    (openmp,) = system.glob("usr/lib/*/libgomp.so.1")  # see agent/workers/bundles/package_path.py
    shutil.copy(openmp, base / "lib")
    (folder / "bin").mkdir()
    (folder / "bin" / PYTHON).symlink_to(f"../{BASE}/bin/{PYTHON}")


def _for_cpu(requirements: Iterable[str]) -> list[str]:
    """The same without ONNX Runtime for GPUs, which is a package of its own."""
    names = (requirement.partition(";")[0] for requirement in requirements)
    return [name for name in names if not name.startswith("onnxruntime-gpu")]


def _finish(architecture: Architecture, folder: Path) -> None:
    for path in (folder / PACKAGES).glob(_ONLY_FOR_PROGRAMS_IN_C):
        path.unlink()
    for path in [*(folder / PACKAGES).rglob("tests")]:
        shutil.rmtree(path)
    (folder / PACKAGES / "atoll-extras.pth").write_text(_PATHS)
    for name in ("python", "python3"):
        # Through a link to this folder, Python would not find its packages.
        _write_program(folder / "bin" / name, f'#!/bin/sh\nexec {VERSIONS / version()}/bin/{PYTHON} "$@"\n')
    programs: list[Path] = []
    for package in (folder / PACKAGES).iterdir():
        # strip(1) breaks modules that patchelf has changed, as in wheels that bring libraries.
        if not package.with_name(f"{package.name}.libs").exists() and package.suffix != ".libs":
            programs += package.rglob("*.so")
    _run(f"{architecture.machine}-linux-gnu-strip", "--strip-unneeded", *programs)
    (folder / CPU_RUNTIME).mkdir()
    for path in (folder / PACKAGES / "onnxruntime", *(folder / PACKAGES).glob("onnxruntime-*.*")):
        path.rename(folder / CPU_RUNTIME / path.name)


def _write_program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def _install_agent(architecture: Architecture, folder: Path) -> None:
    packages = folder / PACKAGES
    for path in (packages / "agent", *packages.glob("atoll_agent-*")):
        shutil.rmtree(path, ignore_errors=True)
    install(architecture, packages, [str(ROOT)], "--no-deps", "--reinstall-package=atoll-agent")
    # The wheel's manual. ``build_manual`` makes one that is checked for broken links, in the place that packages have.
    shutil.rmtree(packages / "share/atoll", ignore_errors=True)
    shutil.rmtree(packages / "agent/simulation")  # for work on the code; no site imports it
    for name in ("direct_url.json", "uv_cache.json", "uv_build.json"):
        for path in packages.glob(f"*.dist-info/{name}"):
            path.unlink()
    _write_program(
        folder / "bin/atoll",
        f"#!{VERSIONS / version()}/bin/{PYTHON}\nimport sys\n\nfrom agent.cli.main import main\n\nsys.exit(main())\n",
    )
    compile_modules(packages / "agent", folder, CURRENT)
    for record in packages.glob("**/*.dist-info/RECORD"):
        lines = record.read_text().splitlines()
        there = [line for line in lines if _is_there(record.parents[1], line)]
        record.write_text("".join(f"{line}\n" for line in there))


def _is_there(packages: Path, line: str) -> bool:
    name = line.partition(",")[0]
    return not name.startswith("..") and (packages / name).exists()


def compile_modules(what: Path, top: Path, place: Path) -> None:
    """Compile modules: the agent's user could not keep what Python compiles.

    They depend neither on times nor on the version, so that an upgrade need not send them again. Python corrects their
    paths when it loads them. ``top``: will be at ``place``.
    """
    done = subprocess.run(
        [
            SYSTEM_PYTHON,
            "-m",
            "compileall",
            "-q",
            "-j",
            "0",
            "--invalidation-mode=unchecked-hash",
            "-x",
            _RARELY_USED,
            "-s",
            top,
            "-p",
            place,
            what,
        ],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        check=False,
        capture_output=True,
        text=True,
    )
    problems = [line for line in done.stdout.splitlines() if "SyntaxError" in line]
    assert done.returncode == 0 or problems, done.stdout + done.stderr


def _run(*words: str | Path) -> None:
    subprocess.run(words, check=True)

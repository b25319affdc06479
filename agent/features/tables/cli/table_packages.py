"""The packages and the code that a saved model of tables needs, here and at its sites."""

import re
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import packages_distributions
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename
from packaging.version import Version

from agent.cli.bundles.source_files import compile_sources, main_file, pack_sources, read_sources
from agent.cli.bundles.wheel_locking import LockedWheels, cache_folder
from agent.cli.models.code_bundling import ADVICE, read_needs
from agent.drivers.processes.unpacked_wheels import UnpackedWheels
from agent.drivers.system.blocking_call import run_blocking
from agent.drivers.system.installed_packages import version_of, wheel_tags
from agent.drivers.system.platforms import IS_LINUX
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import REQUIREMENTS, CodeBundle, SourceFile, parse_bundle
from agent.logic.bundles.fitted_files import TRUSTED_TYPES_FILE
from agent.logic.bundles.locked_wheels import wheels_needed

FIRST_WITH_NUMPY_2: Final = {"scikit-learn": "1.4.2", "xgboost": "2.1", "lightgbm": "4.4", "catboost": "1.2.8"}
"""Earlier versions fail with numpy 2, though most do not say so."""
FIRST_WITH_PANDAS_3: Final = {"scikit-learn": "1.4", "xgboost": "2.1", "lightgbm": "4.0"}
FIRST_XGBOOST_FOR_CPU: Final = Version("2.1.1")
"""From here on, there is a package without the 300 MiB for GPUs."""


def find_installed(library: str) -> str:
    """Return the version that is installed here; empty if there is none."""
    return version_of(library) or version_of(f"{library}-cpu") or ""


def read_stated_versions(given: Sequence[str]) -> dict[str, str]:
    """Read ``--saved-with``."""
    versions = {}
    for entry in given:
        found = re.fullmatch(r"([A-Za-z][\w.-]*)==(\d+(?:\.\d+)*(?:\.post\d+|rc\d+)?)", entry.strip())
        if found is None:
            raise UsageError(
                f"--saved-with has {entry!r}", mend="give a package and its version, as in lightgbm==4.5.0"
            )
        versions[canonicalize_name(found[1]).removesuffix("-cpu")] = found[2]
    return versions


def complete_versions(versions: Mapping[str, str], wheels: LockedWheels) -> dict[str, str]:
    """Take the unknown versions from the wheels, so that no site serves the model with another than was checked."""
    brought = {}
    for wheel in wheels.lock:
        name, number, *_ = parse_wheel_filename(wheel.file)
        brought[name.removesuffix("-cpu")] = str(number)
    return {name: version or brought.get(name, "") for name, version in versions.items()}


def list_needs(library: str, versions: Mapping[str, str]) -> list[str]:
    """Return the requirements for a file of this library; an empty version stands for the installed one."""
    wanted = {name: version or find_installed(name) for name, version in versions.items()}
    is_installed = all(version == find_installed(name) for name, version in wanted.items())
    for name in ("pandas", "scipy", library):  # with other libraries, pip chooses what fits them
        wanted.setdefault(name, find_installed(name) if is_installed else "")
    needs = []
    for limit, firsts in (("numpy<2", FIRST_WITH_NUMPY_2), ("pandas<3", FIRST_WITH_PANDAS_3)):
        is_older = any(Version(wanted.get(name) or first) < Version(first) for name, first in firsts.items())
        if is_older and not is_installed:
            needs.append(limit)
    xgboost = wanted.get("xgboost")
    if xgboost is not None and (not xgboost or Version(xgboost) >= FIRST_XGBOOST_FOR_CPU):
        wanted["xgboost-cpu"] = wanted.pop("xgboost")
    needs += [f"{name}=={version}" if version else name for name, version in wanted.items()]
    return sorted(needs)


def bundle_code(needs: Sequence[str], code: Path | None, types: set[str], trusted: Sequence[str]) -> CodeBundle:
    """Return what sites approve, without wheels. It stays the same when the model is fitted again.

    Args:
        needs: the result of ``list_needs``.
        code: the user's file or folder.
        types: the functions and classes that the saved model names.
        trusted: those of other packages that the user allows.
    """
    sources = read_sources(code, ADVICE) if code else ()
    compile_sources(sources, "push the model again")
    paths = [file.path.removesuffix(".py") for file in sources if file.path.endswith(".py")]
    modules = {path.removesuffix("/__init__").replace("/", ".") for path in paths}
    main = REQUIREMENTS
    if code and any(name.startswith("__main__.") for name in (*types, *trusted)):
        main = main_file(code, sources, ("main.py",), "what your script or notebook has defined")
        modules.add("__main__")
    own = {name for name in (*types, *trusted) if name.rpartition(".")[0] in modules}

    stated = [*needs, *read_needs(sources)]
    named = {*map(_name_package, stated)}
    further = pin_packages([name for name in trusted if name not in own])
    all_needs = sorted({*stated, *(need for need in further if _name_package(need) not in named)})

    contents = {file.path: file.content for file in sources}
    contents[REQUIREMENTS] = "".join(f"{need}\n" for need in all_needs).encode()
    if own or trusted:
        contents[TRUSTED_TYPES_FILE] = "".join(f"{name}\n" for name in sorted({*own, *trusted})).encode()
    files = tuple(SourceFile(path, content) for path, content in sorted(contents.items()))
    return parse_bundle(pack_sources(code or Path(), CodeBundle(main, files, tuple(all_needs))))


def _name_package(need: str) -> str:
    return canonicalize_name(Requirement(need).name).removesuffix("-cpu")


def pin_packages(names: Sequence[str]) -> list[str]:
    """Return the installed packages that define these modules, functions or classes, but not the usual libraries."""
    modules = {name.partition(".")[0] for name in names} - {"numpy", "pandas", "scipy", "sklearn", "xgboost"}
    modules -= sys.stdlib_module_names
    packages = packages_distributions() if modules else {}
    return sorted({f"{name}=={version_of(name)}" for module in modules for name in packages.get(module, ())})


def needs_of_this_machine(needs: Sequence[str]) -> list[str]:
    """Return the needs of sites as this machine can fulfil them: XGBoost's build for CPUs is not made for Macs."""
    if IS_LINUX:
        return [*needs]
    return [re.sub("^xgboost-cpu", "xgboost", need) for need in needs]


def unpack_others(needs: Sequence[str], wheels: LockedWheels) -> Path:
    """Return a folder with those of the wheels that are not installed here; raises ``AtollError`` if none fit."""
    chosen, fault = wheels_needed(needs, wheels.lock, version_of, wheel_tags())
    if fault:
        raise UsageError("the packages do not fit this machine", why=fault)
    others = []
    for wheel in chosen:
        name, version, *_ = parse_wheel_filename(wheel.file)
        if version_of(name) != str(version):
            others.append(wheel)
    return run_blocking(UnpackedWheels(cache_folder("packages")).unpack_chosen(wheels.lock, others, wheels.path))

"""Finds the wheels that a job or model brings, so that sites need not have its packages.

Each package gets the version that is installed here, with which the code was tried; what is missing here, pip resolves.
It also picks another version if the installed one has wheels only for other Pythons or machines than the sites'.
The packages of Atoll's own environment are at every site, so they are sent only if the code needs a certain version.
Those that the code's process itself works with (``FIXED``) are never sent, and pip may not change their versions.
pip then fetches the wheels, from the index that its own settings name. Nothing is built, here or at a site.
``wheel_targets`` says for which kind of machine the wheels are.
"""

import json
import os
import re
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.message import Message
from email.parser import BytesHeaderParser, HeaderParser
from hashlib import file_digest
from importlib.metadata import distributions
from pathlib import Path
from shutil import copyfileobj, rmtree
from tempfile import mkdtemp
from typing import BinaryIO
from urllib.parse import unquote
from zipfile import ZipFile

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name, parse_sdist_filename, parse_wheel_filename
from packaging.version import Version

from agent.cli.bundles.wheel_targets import WheelTarget, sites
from agent.cli.shared.reporting import note
from agent.cli.shared.text_files import unreadable
from agent.drivers.system.clock import wall_s
from agent.drivers.system.installed_packages import version_of
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.drivers.system.short_process import run_process
from agent.drivers.system.state_files import move_into_place
from agent.foundation.errors import UsageError
from agent.foundation.zip_errors import ZIP_ERRORS
from agent.logic.bundles.fixed_packages import FIXED
from agent.logic.bundles.locked_wheels import WHEELS_BYTES_MAX, WHEELS_MAX, Wheel
from agent.logic.bundles.missing_packages import lacking
from agent.logic.federation.job_spec import JobSpec

AT_EVERY_SITE = ("atoll-agent[train]", "torch", "numpy", "safetensors")
AT_SMALLEST_SITE = ("atoll-agent",)
ONLY_WHEELS = ("--only-binary", ":all:", "--no-input", "--disable-pip-version-check", "--retries", "1")
PIP_S_MAX = 6 * 3600.0
"""Enough to download ``WHEELS_BYTES_MAX`` at half a megabit per second."""
RESOLUTIONS_MAX = 4
"""For another kind of machine, pip overlooks what only that kind needs; each further run finds one more level."""
LINES_SHOWN = 8
CACHED_S = 30 * 86_400.0
"""Wheels that were not needed for so long are deleted from the cache."""
BRING = 'name a directory with wheels: wheels = "DIR" in the job file, or atoll model push --wheels DIR'
FOLDER_MEND = "`wheels` must name a directory with files such as einops-0.8.1-py3-none-any.whl"


@dataclass(frozen=True, slots=True)
class LockedWheels:
    """The wheels that a bundle names, and one file with all of them."""

    lock: tuple[Wheel, ...]
    path: Path

    @property
    def size(self) -> int:
        """Bytes of the file."""
        return sum(wheel.size for wheel in self.lock)


@dataclass(frozen=True, slots=True)
class _Package:
    version: str
    requires: Sequence[str]


@dataclass(slots=True)
class _Found:
    """What some requirements lead to."""

    names: set[str] = field(default_factory=set)
    lacking: dict[str, None] = field(default_factory=dict)
    """Requirements that no known package fulfils."""
    unknown: list[str] = field(default_factory=list)
    """Those of them whose package is not known in any version."""
    capped: set[str] = field(default_factory=set)
    """Packages of which a requirement rules out later versions."""


class _OnlyOtherWheels(UsageError):
    """The index has wheels of a package's version, but none that the target can load."""

    def __init__(self, wanted: str, target: WheelTarget) -> None:
        self.package = canonicalize_name(Requirement(wanted).name)
        super().__init__(
            f"there is no wheel of {wanted.replace('===', ' ')} for {target.name}",
            why="the index has it only for other Pythons or kinds of machine",
            mend=f"allow a version that has such a wheel; or {BRING}",
        )


def wheels_folder(spec: JobSpec, job_file: Path) -> Path | None:
    """The folder that the job file names; None: pip's index has the wheels."""
    return job_file.parent / spec.wheels if spec.wheels else None


@contextmanager
def locked_wheels(
    needs: Sequence[str], folder: Path | None, *, is_library: bool = False, target: WheelTarget | None = None
) -> Iterator[LockedWheels]:
    """Collect the wheels of packages that sites may lack.

    Args:
        needs: as in a job file.
        folder: has all wheels; None: pip fetches them.
        is_library: they serve a model of tables. Its sites may lack the packages for training, and its process works
            with any numpy, so that may have another version too.
        target: where they are to run; None: at sites.

    Raises:
        UsageError: a package has no wheel, or they are too large.
    """
    with tempfile.TemporaryDirectory(prefix="atoll-wheels-") as scratch:
        files = _files(needs, folder, Path(scratch), target or sites(), is_library=is_library)
        joined = Path(scratch, "wheels")
        with joined.open("wb") as out:
            lock = tuple(_append(file, out) for file in sorted(files, key=lambda path: path.name))
        found = LockedWheels(lock, joined)
        if len(lock) > WHEELS_MAX or found.size > WHEELS_BYTES_MAX:
            largest = max(lock, key=lambda wheel: wheel.size)
            raise UsageError(
                f"the packages take {len(lock)} files and {found.size >> 20} MiB",
                why=f"{WHEELS_MAX} and {WHEELS_BYTES_MAX >> 20} are allowed; {largest.file} is the largest",
                mend="install the largest packages at the sites, and leave them out of needs",
            )
        yield found


def _append(path: Path, joined: BinaryIO) -> Wheel:
    with path.open("rb") as file:
        sha256 = file_digest(file, "sha256").digest()
        size = file.tell()
        file.seek(0)
        copyfileobj(file, joined)
    return Wheel(path.name, size, sha256)


def _files(
    needs: Sequence[str], folder: Path | None, scratch: Path, target: WheelTarget, *, is_library: bool
) -> Sequence[Path]:
    if folder is not None and not folder.is_dir():
        raise UsageError(f"there is no directory {folder}", mend=FOLDER_MEND)
    installed = dict(_installed())
    own = _dependencies(AT_EVERY_SITE, installed, {}, target).names
    if is_library:
        own = _dependencies(AT_SMALLEST_SITE, installed, {}, target).names - {"numpy"}
    ours = {name: installed[name] for name in own}
    if (runtime := ours.get("onnxruntime-gpu") or installed.get("onnxruntime")) is not None:
        ours["onnxruntime"] = runtime  # both builds have the same modules
    others = [need for need in needs if not _is_at_sites(need, ours, target)]
    if not others:
        return ()
    if folder is not None:
        return _in_folder(others, folder, ours, target)
    try:
        return _fetched(others, installed, ours, scratch, target)
    except UsageError as error:
        if lacking(others, version_of):
            raise
        reason = f"{error.what}: {error.why}"  # the sites may have them, too
        note(f"atoll: {reason}; so only sites that have the packages can run the code")
        return ()


def _is_at_sites(need: str, ours: Mapping[str, _Package], target: WheelTarget) -> bool:
    name = canonicalize_name(Requirement(need).name)
    return name in ours and (name in FIXED or not _dependencies([need], {}, ours, target).lacking)


def _fixed(ours: Mapping[str, _Package]) -> Mapping[str, _Package]:
    return {name: package for name, package in ours.items() if name in FIXED}


def _installed() -> Iterator[tuple[str, _Package]]:
    """The packages of this Python, by name. Of two with one name, the one that is imported comes last."""
    for distribution in reversed([*distributions()]):
        # Without the description, which is long; and each property of ``one`` would read the file again.
        headers = (distribution.read_text("METADATA") or "").partition("\n\n")[0]
        metadata = HeaderParser().parsestr(headers)
        if metadata["Name"] and metadata["Version"]:
            yield (
                canonicalize_name(metadata["Name"]),
                _Package(metadata["Version"], metadata.get_all("Requires-Dist", ())),
            )
        elif distribution.name:  # in an old format; a damaged one has none
            yield canonicalize_name(distribution.name), _Package(distribution.version, distribution.requires or ())


def _fetched(
    needs: Sequence[str],
    installed: Mapping[str, _Package],
    ours: Mapping[str, _Package],
    scratch: Path,
    target: WheelTarget,
) -> Sequence[Path]:
    """Have pip fetch the packages and their dependencies, in other versions where the target cannot load ours."""
    unusable: dict[str, str] = {}
    obstacle: _OnlyOtherWheels | None = None
    while True:
        try:
            known, found = _chosen(needs, installed, unusable, _fixed(ours), scratch, target)
        except UsageError as error:
            raise obstacle or error from None  # the obstacle says why the installed version will not do
        try:
            files = _wheels_of(found, known, ours, scratch, target)
        except _OnlyOtherWheels as error:
            # No other failure leads to another version: the index may have a stranger's package of a private name.
            if not target.markers or error.package in unusable or error.package not in installed:
                raise
            obstacle, unusable[error.package] = error, installed[error.package].version
        else:
            if unusable:
                versions = {name: Version(known[name].version) for name in found.names}
                _report_other_versions(versions, installed, unusable, target)
            return files


def _wheels_of(
    found: _Found, known: Mapping[str, _Package], ours: Mapping[str, _Package], scratch: Path, target: WheelTarget
) -> Sequence[Path]:
    """Download the chosen packages, except those that sites have."""
    versions = {name: Version(known[name].version) for name in found.names}
    same = {name for name in found.names & ours.keys() if known[name].version == ours[name].version}
    files = _with_public_builds({(name, versions[name]) for name in found.names - same}, scratch, target)
    # Installing the code's packages here may have downgraded some of Atoll's, of which sites have later versions.
    spare: Sequence[Path] = ()
    with suppress(UsageError):  # sites then use their own
        spare = _downloaded({(name, versions[name]) for name in same & found.capped}, scratch, target)
    # A precaution must not tie the code to this kind of machine.
    return [*files, *(file for file in spare if _is_portable(file) or not all(map(_is_portable, files)))]


def _chosen(
    needs: Sequence[str],
    installed: Mapping[str, _Package],
    unusable: Mapping[str, str],
    fixed: Mapping[str, _Package],
    scratch: Path,
    target: WheelTarget,
) -> tuple[Mapping[str, _Package], _Found]:
    """Choose a version of each package, but none of those in ``unusable``, and follow the needs through them."""
    usable = {name: package for name, package in installed.items() if name not in unusable}
    known, found = usable, _dependencies(needs, usable, fixed, target)
    asked = list(needs)
    for _ in range(RESOLUTIONS_MAX if target.markers else 1):
        if found.lacking:
            known = {**usable, **_resolved(asked, fixed, unusable, scratch, target)}
            found = _dependencies(needs, known, fixed, target)
            asked += found.unknown
    return known, found


def _report_other_versions(
    versions: Mapping[str, Version], installed: Mapping[str, _Package], unusable: Mapping[str, str], target: WheelTarget
) -> None:
    """Name each package that sites get in another version than the code was tried with."""
    for name in sorted(versions.keys() & installed.keys()):
        tried = installed[name].version
        if name in unusable:
            note(f"atoll: sites get {name} {versions[name]}, because your {tried} has no wheel for {target.name}")
        elif Version(tried) != versions[name]:
            note(f"atoll: sites get {name} {versions[name]} instead of your {tried}, to fit the other packages")


def _is_portable(wheel: Path) -> bool:
    return wheel.name.endswith("-none-any.whl")


def _with_public_builds(wanted: set[tuple[str, Version]], scratch: Path, target: WheelTarget) -> Sequence[Path]:
    try:
        return _downloaded(wanted, scratch, target)
    except UsageError:
        # Builds such as 0.28.0+cpu are only in PyTorch's index. PyPI's does all but its compiled operators.
        public = {(name, Version(version.public) if name == "torchvision" else version) for name, version in wanted}
        if public == wanted:
            raise
        return _downloaded(public, scratch, target)


def cache_folder(name: str) -> Path:
    """Return a folder in the user's cache, which may not exist yet."""
    return Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "atoll" / name


def _downloaded(wanted: set[tuple[str, Version]], scratch: Path, target: WheelTarget) -> Sequence[Path]:
    """Have pip download these versions, unless they were needed before: pip takes seconds even with its own cache."""
    folder = cache_folder("wheels")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        unfinished = Path(mkdtemp(dir=folder))
    except OSError:  # a read-only home
        folder, unfinished = scratch, Path(mkdtemp(dir=scratch))
    try:
        known = _usable(folder, wanted, target)
        if missing := sorted(f"{name}==={version}" for name, version in wanted - {*known}):
            _pip(["download", "--no-deps", *target.pip_options, "--dest", str(unfinished), *missing], scratch, target)
            for file in unfinished.iterdir():
                move_into_place(file, folder / file.name)
            known = _usable(folder, wanted, target)
    finally:
        rmtree(unfinished, ignore_errors=True)
    for pin in wanted:
        os.utime(known[pin])
    for old in folder.glob("*.whl"):
        if wall_s() - old.stat().st_mtime > CACHED_S:
            old.unlink(missing_ok=True)
    return [known[pin] for pin in wanted]


def _usable(folder: Path, wanted: set[tuple[str, Version]], target: WheelTarget) -> Mapping[tuple[str, Version], Path]:
    """The wanted wheels in the folder that the target can load."""
    files = [file for file in folder.glob("*.whl") if _name_of(file) in wanted]
    return {
        _name_of(file): file
        for file in files
        if target.tags & parse_wheel_filename(file.name)[3] and _allows_python(file, target)
    }


def _allows_python(wheel: Path, target: WheelTarget) -> bool:
    """A wheel that was fetched for this Python may need it, although its tag says ``py3``."""
    if (python := target.markers.get("python_full_version")) is None:
        return True
    try:
        return SpecifierSet(_metadata_of(wheel).get("Requires-Python", "")).contains(python)
    except InvalidSpecifier:  # pip ignores it too
        return True


def _dependencies(
    needs: Sequence[str], known: Mapping[str, _Package], ours: Mapping[str, _Package], target: WheelTarget
) -> _Found:
    """Follow the requirements of all packages, except those in ``ours``, which are only checked."""
    found, left, seen = _Found(), [Requirement(need) for need in needs], set[str]()
    while left:
        wanted = left.pop()
        name = canonicalize_name(wanted.name)
        if str(wanted) in seen or (wanted.marker and not wanted.marker.evaluate({**target.markers, "extra": ""})):
            continue
        seen.add(str(wanted))
        package = ours.get(name) or known.get(name)
        if package is None or not wanted.specifier.contains(package.version, prereleases=True):
            has = f" (sites have {package.version})" if package and name in ours else ""
            found.lacking[f"{wanted}{has}"] = None
            if package is None:
                wanted.marker = None  # pip would evaluate it for this machine
                found.unknown.append(str(wanted))
        elif name not in ours:
            found.names.add(name)
            if any(limit.operator not in (">", ">=", "!=") for limit in wanted.specifier):
                found.capped.add(name)
            left += _required(package, wanted.extras, target)
    return found


def _required(package: _Package, extras: Iterable[str], target: WheelTarget) -> Iterator[Requirement]:
    for text in package.requires:
        try:
            one = Requirement(text)
        except InvalidRequirement:  # very old packages have some
            continue
        wanted = [{**target.markers, "extra": extra} for extra in ("", *extras)]
        if one.marker is None or any(map(one.marker.evaluate, wanted)):
            one.marker = None
            yield one


def _resolved(
    needs: Sequence[str], fixed: Mapping[str, _Package], unusable: Mapping[str, str], scratch: Path, target: WheelTarget
) -> Mapping[str, _Package]:
    """The packages that pip would install here, with their versions."""
    constraints, report = scratch / "constraints.txt", scratch / "report.json"
    libraries = {name: package for name, package in fixed.items() if name != "atoll-agent"}
    limits = [f"{name}=={package.version}" for name, package in libraries.items()]
    limits += [
        f"{need.name}{need.specifier}" for package in libraries.values() for need in _required(package, (), target)
    ]
    limits += [f"{name}!={version}" for name, version in unusable.items()]
    constraints.write_text("\n".join(limits))
    options = ["--dry-run", "--report", str(report), "--constraint", str(constraints), *target.pip_options]
    _pip(["install", *options, *needs], scratch, target)
    found = (install["metadata"] for install in json.loads(report.read_bytes())["install"])
    return {
        canonicalize_name(metadata["name"]): _Package(metadata["version"], metadata.get("requires_dist", ()))
        for metadata in found
    }


def _in_folder(needs: Sequence[str], folder: Path, ours: Mapping[str, _Package], target: WheelTarget) -> Sequence[Path]:
    """The folder's wheels of these packages and their dependencies, for any kind of machine."""
    files = [*folder.glob("*.whl")]
    if not files:
        raise UsageError(f"{folder} has no wheels", mend=FOLDER_MEND)
    named = {file: _name_of(file) for file in files}
    newest: dict[str, Version] = {}
    for name, version in named.values():
        newest[name] = max(version, newest.get(name, version))
    known = {
        name: _Package(str(version), _requirements_in(file))
        for file, (name, version) in named.items()
        if newest[name] == version
    }
    found = _dependencies(needs, known, ours, target)
    if found.lacking:  # the folder may have other versions of Atoll's packages
        kept = {name: ours[name] for name in ours if name in FIXED or name not in known}
        found = _dependencies(needs, known, kept, target)
    if found.lacking:
        missing = ", ".join(found.lacking)
        raise UsageError(
            f"{folder} has no wheel of {missing}",
            why="the code needs it, or one of its packages does",
            mend=f'add it: pip download --only-binary :all: --dest "{folder}" "{needs[0]}"',
        )
    return [file for file, (name, version) in named.items() if name in found.names and newest[name] == version]


def _name_of(file: Path) -> tuple[str, Version]:
    try:
        return parse_wheel_filename(file.name)[:2]
    except ValueError as error:
        raise UsageError(
            f"{file} is not named like a wheel", why=str(error), mend="restore its original name"
        ) from None


def _requirements_in(file: Path) -> Sequence[str]:
    """What the wheel's metadata requires."""
    return _metadata_of(file).get_all("Requires-Dist", [])


def _metadata_of(file: Path) -> Message:
    """The headers of the wheel's metadata."""
    metadata = "-".join(file.name.split("-")[:2]) + ".dist-info/METADATA"
    try:
        with ZipFile(file) as archive:
            name = next(member for member in archive.namelist() if member.lower() == metadata.lower())
            return BytesHeaderParser().parsebytes(archive.read(name))
    except OSError as error:
        raise unreadable(file, error) from None
    except (*ZIP_ERRORS, StopIteration):
        raise UsageError(f"{file} is not a wheel", mend="download it again") from None


def _pip(arguments: Sequence[str], scratch: Path, target: WheelTarget) -> None:
    """Run pip.

    Raises:
        UsageError: it failed; says which package has no wheel, and why.
    """
    log = scratch / "pip.log"
    command = module_command("pip", *arguments[:1], *ONLY_WHEELS, "--log", str(log), *arguments[1:])
    # If pip is killed, its temporary files go with ours.
    done = run_process(command, PIP_S_MAX, env={**without_python_settings(), "TMPDIR": str(scratch)})
    if done.status is None or done.status < 0:
        raise UsageError("pip cannot fetch the packages", why=done.failure, mend=f"try again, or {BRING}")
    if done.failure:
        raise _explained(done.errors, done.text, log.read_text(errors="replace") if log.exists() else "", target)


def _explained(errors: str, output: str, log: str, target: WheelTarget) -> UsageError:
    """Say why pip has failed; its own message hides that a package exists as source only, or for other Pythons."""
    if "No module named pip" in errors:
        return UsageError(
            "the packages that sites may lack cannot be fetched",
            why="pip is missing here",
            mend=f"install it with {sys.executable} -m ensurepip, or {BRING}",
        )
    if refused := re.search(r"Package '([\w.-]+)' requires a different Python", errors):
        return _OnlyOtherWheels(refused[1], target)
    missing = re.search(r"No matching distribution found for (.+)", errors)
    if missing is None:
        conflict = output.partition("The conflict is caused by:")[2].partition("\n\n")[0]
        lines = [line.strip() for line in (conflict or errors).splitlines() if line.strip()]
        return UsageError(
            "pip finds no packages that fit together",
            why="\n".join(line for line in lines[:LINES_SHOWN] if not line.startswith("WARNING")),
            mend="change the versions in needs; those of PyTorch, numpy and ONNX are fixed, because sites use them",
        )
    return _explain_missing(missing[1].partition(" (from")[0].strip(), errors, log, target)


def _explain_missing(wanted: str, errors: str, log: str, target: WheelTarget) -> UsageError:
    what = f"there is no wheel of {wanted}"
    if _exists_as_other_wheel(wanted, log):
        return _OnlyOtherWheels(wanted, target)
    if _exists_as_source(wanted, log):
        return UsageError(
            what,
            why="the index has it as source code only, and nothing is built from source",
            mend=f"choose a version with a wheel; or build one with pip wheel and {BRING}",
        )
    if "connection broken" in errors:
        return UsageError(
            what, why="pip cannot reach its index", mend=f"see pip config list for its address; or {BRING}"
        )
    return UsageError(
        what,
        why="pip's index has no such package, or no version for this Python and kind of machine",
        mend=f"correct its name and version; or {BRING}",
    )


def _exists_as_other_wheel(wanted: str, log: str) -> bool:
    requirement = Requirement(wanted)
    for address in re.findall(r"(?:Skipping link|Link requires a different Python).*?(\S+\.whl)", log):
        try:
            name, version, *_ = parse_wheel_filename(unquote(address.rpartition("/")[2]))
        except ValueError:
            continue
        if name == canonicalize_name(requirement.name) and requirement.specifier.contains(version, prereleases=True):
            return True
    return False


def _exists_as_source(wanted: str, log: str) -> bool:
    specifier = Requirement(wanted).specifier
    for address in re.findall(r"No sources permitted for \S+: (\S+)", log):
        try:
            _, version = parse_sdist_filename(address.partition("#")[0].rpartition("/")[2])
        except ValueError:
            continue
        if specifier.contains(version, prereleases=True):
            return True
    return False

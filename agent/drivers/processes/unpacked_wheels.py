"""Folders with unpacked wheels, for processes that run the code of jobs and models.

Each folder is named by the hashes of its wheels, so all code with the same packages shares one. A process that uses a
folder holds a lock on it (``agent.workers.bundles.package_path``). Beyond ``KEPT_BYTES_MAX`` the folders that nobody
uses are deleted, the least recently used first.
"""

import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from agent.drivers.processes.files_passed_to_workers import opened
from agent.drivers.system.clock import wall_s
from agent.drivers.system.file_descriptors import lock_folder
from agent.drivers.system.installed_packages import version_of, wheel_tags
from agent.drivers.system.linux_calls import syncfs
from agent.drivers.system.platforms import IS_LINUX
from agent.drivers.system.python_command import code_path, module_command
from agent.drivers.system.short_process import run_process_async
from agent.drivers.system.state_files import sync_path
from agent.foundation.errors import AtollError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.locked_wheels import Wheel, wheels_needed
from agent.logic.training.trainer_messages import AttemptFailed

UNPACK_S_MAX = 900.0
"""The largest packages take a minute, and a small board with an SD card ten times as long."""
KEPT_BYTES_MAX = 8 << 30
"""Two sets of packages of the largest size."""
STARTING_S = 900.0
"""A process that was given a folder locks it within this time."""
UNFINISHED = "unfinished-"

Place = tuple[str, int, int, str]
"""As in ``agent.workers.bundles.wheel_unpacking``."""


class UnpackedWheels:
    """The folders with unpacked wheels below one root."""

    def __init__(self, root: Path) -> None:
        """``root`` is made when it is needed."""
        self.root = root
        self._one_at_a_time = asyncio.Lock()

    async def folder(self, bundle: CodeBundle, wheels: Path | None) -> Path | None:
        """Return the folder with the packages that this site lacks; None if it has all that the code needs.

        ``wheels``: the file with all wheels of the bundle; None: it is not here.

        Raises:
            AttemptFailed: the code cannot run here, or its wheels cannot be unpacked.
        """
        chosen, fault = wheels_needed(bundle.needs, bundle.wheels, version_of, wheel_tags())
        if fault:
            raise AttemptFailed(fault, summary=fault, cause="site")
        if not chosen:
            return None
        return await self.unpack_chosen(bundle.wheels, chosen, wheels)

    async def unpack_chosen(self, lock: Sequence[Wheel], chosen: Sequence[Wheel], wheels: Path | None) -> Path:
        """As ``folder``, for some of the wheels in the file."""
        folder = self.root / hashlib.sha256(b"".join(wheel.sha256 for wheel in chosen)).hexdigest()
        async with self._one_at_a_time:
            if not await asyncio.to_thread(_is_here, folder):
                if wheels is None:
                    what = "the packages that the code needs are not here yet"
                    raise AttemptFailed(what, summary=what, cause="site")
                await self._unpack(_places(lock, chosen), wheels, folder)
        return folder

    async def _unpack(self, places: Sequence[Place], wheels: Path, folder: Path) -> None:
        try:
            unfinished = Path(await asyncio.to_thread(self._new_folder))
            try:
                with opened(wheels) as source:
                    await _run(unfinished, places, source)
                await asyncio.to_thread(_finish, unfinished, folder)
            finally:
                await asyncio.to_thread(shutil.rmtree, unfinished, ignore_errors=True)
        except OSError as error:
            raise _failed(error.strerror or str(error)) from None
        with contextlib.suppress(OSError):  # jobs and models may do this at the same time
            await asyncio.to_thread(self._delete_unused, folder)

    def _new_folder(self) -> str:
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        return tempfile.mkdtemp(prefix=UNFINISHED, dir=self.root)

    def _delete_unused(self, newest: Path) -> None:
        found = sorted(self.root.iterdir(), key=lambda path: path.stat().st_mtime, reverse=True)
        kept = 0
        for folder in found:
            kept += _size_of(folder)
            is_wanted = kept <= KEPT_BYTES_MAX and not folder.name.startswith(UNFINISHED)
            is_starting = wall_s() - folder.stat().st_mtime < STARTING_S
            if not (is_wanted or is_starting or folder == newest or _is_used(folder)):
                # Renamed first, so that an interrupted deletion leaves no part under the name of the whole.
                shutil.rmtree(folder.rename(self._new_folder()), ignore_errors=True)


def _is_here(folder: Path) -> bool:
    """Return whether the folder is there; if so, mark it as used now."""
    with contextlib.suppress(FileNotFoundError):
        os.utime(folder)
        return True
    return False


def _finish(unfinished: Path, folder: Path) -> None:
    """Give the folder its name once its files are on disk: after a power cut some would be empty."""
    _sync_files(unfinished)
    try:
        unfinished.rename(folder)
    except OSError:
        if not folder.exists():  # otherwise a job and a model have unpacked the same wheels at once
            raise


def _sync_files(folder: Path) -> None:
    if not IS_LINUX:
        for path in folder.rglob("*"):
            sync_path(path)
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        syncfs(descriptor)  # one call for thousands of files; ``os.sync`` would also wait for other disks
    finally:
        os.close(descriptor)


def _places(wheels: Sequence[Wheel], chosen: Sequence[Wheel]) -> list[Place]:
    """Return where each chosen wheel begins in the file that has all wheels, and its size and hash."""
    starts = itertools.accumulate((wheel.size for wheel in wheels), initial=0)
    return [
        (wheel.file, start, wheel.size, wheel.sha256.hex())
        for wheel, start in zip(wheels, starts, strict=False)
        if wheel in chosen
    ]


async def _run(folder: Path, places: Sequence[Place], source: int) -> None:
    command = module_command("agent.workers.bundles.wheel_unpacking", str(folder), json.dumps(places))
    done = await run_process_async(command, UNPACK_S_MAX, env=code_path(), stdin=source)
    if done.failure:
        raise _failed(done.text[:1000] or done.failure)


def _failed(why: str) -> AtollError:
    what = "the packages that the code brings cannot be unpacked"
    return AttemptFailed(what, why=why, summary=what, cause="site")


def _size_of(folder: Path) -> int:
    paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    return sum(path.lstat().st_size for path in paths)


def _is_used(folder: Path) -> bool:
    try:
        descriptor = lock_folder(folder, is_shared=False)
    except BlockingIOError:
        return True
    if descriptor is not None:
        os.close(descriptor)
    return False

"""Watches whether a job's own code takes more than the site grants, in all its processes together.

The kernel limits the size of a file, and private memory. This module watches what it does not: time, threads, shared
memory, the work folder and the log. All of it is read from ``/proc/PID`` (proc(5)), because the process may lie.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from agent.drivers.hardware.sysfs_facts import available_memory_bytes, usable_memory_bytes
from agent.drivers.processes.hang_detection import stat_fields
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.library_threads import expected_threads
from agent.foundation.frozen_struct import Struct

LOOK_S = 0.25
"""Interval of the checks, seconds; a fast disk writes some 500 MB in this time."""
SHARED_LOOKS = 20
"""Checks between two measurements of shared memory, which take 40 ms for each GiB of a process."""
PROGRESS_EVERY_S = 1.0
FILES_MAX = 1000
"""Files in the work folder: a bundle of 200, checkpoints, and what libraries leave."""
COMPILED_FILES_MAX = 20_000
"""The same where the code may compile: Triton keeps eight files for each variant of a kernel."""
THREADS_MAX = 256
"""Threads of a job at a small site; more cores and processes raise it. All processes of a user share one limit."""
HELPER_THREADS = 32
"""Those that CUDA, gloo and the loading of data add to a process."""
SPARE_CPU_S = 5.0
"""CPU time beyond that of the allowed threads, for loading and other short work."""
FIRST_CPU_S = 60.0
"""CPU time that a first round of own training is expected to take, for the progress that is shown."""
MEMORY_RESERVE_SHARE = 0.1
"""Of the machine's memory; twice the share below which the site unloads the models that it serves."""
DISK_RESERVE_BYTES = 4 << 30
"""What eight jobs can write between two checks."""


class CodeLimits(Struct):
    """What this site grants to a job's own code (``[training.code]``)."""

    request_s: float = 3600.0
    """Wall time of one request to the trainer: one round, an evaluation or an export."""
    memory_bytes: int = 4000 << 20
    disk_bytes: int = 500 << 20
    """Files in the job's work folder, and what is written during a request."""
    update_bytes: int = 200 << 20
    """A single file: an update, the first parameters, or a model."""
    log_bytes: int = 10 << 20
    """Output during one request."""
    threads: int = 0
    """0: as many as every trainer has."""
    processes: int = 1
    """Processes that train one model together and share these limits."""
    derived: frozenset[str] = frozenset()
    """The settings that the operator has not set. Their limits here are the least (``model_limits``)."""
    assured_memory_bytes: int | None = None
    assured_disk_bytes: int | None = None
    """Of a derived limit, the code gets more than this only while the machine keeps its reserve, because other jobs and
    served models need room too. None: the whole limit is assured."""
    may_use_nccl: bool = False
    may_compile: bool = False
    """The code may start programs, which share these limits too."""

    @property
    def files_max(self) -> int:
        """Files in the job's work folder."""
        return COMPILED_FILES_MAX if self.may_compile else FILES_MAX

    def with_model(self, size: int) -> "CodeLimits":
        """The limits for an export: its file also has the fixed part of the model, ``size`` bytes.

        That doubles if it is stored in half precision, and a merged model is written once more before it is converted.
        """
        disk_bytes, update_bytes = self.disk_bytes + 4 * size, self.update_bytes + 2 * size
        return replace(self, disk_bytes=disk_bytes, update_bytes=update_bytes)


LIMITS = CodeLimits()


class _Use(Struct):
    cpu_s: float
    threads: int
    memory_bytes: int
    written_bytes: int
    files: int
    files_bytes: int
    log_bytes: int


class TimeUsed(Struct):
    """What an early attempt has taken before its pause."""

    wall_s: float = 0.0
    cpu_s: float = 0.0


NO_TIME = TimeUsed()


class CodeWatch:
    """Watches a trainer's processes during one request."""

    def __init__(
        self,
        pids: Sequence[int],
        folder: Path,
        limits: CodeLimits,
        threads: int,
        expected_cpu_s: float,
        before: TimeUsed = NO_TIME,
    ) -> None:
        """``pids``: of children that were not reaped yet. ``folder``: the job's; the log is ``folder.log`` beside it.

        ``expected_cpu_s``: CPU time of the last training, for its progress; 0: unknown. ``before``: what an earlier
        request has used of the same work.
        """
        self._pids, self._folder, self._limits, self._threads = pids, folder, limits, threads
        self._expected_cpu_s, self._before = expected_cpu_s or FIRST_CPU_S, before
        each = HELPER_THREADS + expected_threads(max(1, threads // len(pids)), os.cpu_count() or 1)
        self._threads_max = max(THREADS_MAX, len(pids) * each)
        self.cpu_s = 0.0
        """CPU time used since the request."""
        self._shared_bytes = self._looks_at_shared = self._children_bytes = 0

    async def excess(self, advanced: Callable[[float], object]) -> str:
        """Wait until the process exceeds a limit; return which, with the setting to raise. Empty if it has ended.

        ``advanced`` is called with an estimate of its progress, as long as it uses the CPU.
        """
        began_s = reported_s = monotonic_s()
        reported_cpu_s = 0.0
        try:
            first = await asyncio.to_thread(self._look)
            while True:
                await asyncio.sleep(LOOK_S)
                use = await asyncio.to_thread(self._look)
                now_s = monotonic_s()
                self.cpu_s = use.cpu_s - first.cpu_s
                if reason := self._exceeded(first, use, now_s - began_s):
                    return reason
                if now_s - reported_s >= PROGRESS_EVERY_S and self.cpu_s > reported_cpu_s:
                    reported_s, reported_cpu_s = now_s, self.cpu_s
                    advanced(share_done((self._before.cpu_s + self.cpu_s) / self._expected_cpu_s))
        except PermissionError:
            return "it hides its use of memory and disk"
        except (FileNotFoundError, ProcessLookupError):
            return ""

    def _exceeded(self, first: _Use, use: _Use, after_s: float) -> str:
        limits = self._limits
        disk_bytes = max(use.files_bytes, first.files_bytes + use.written_bytes - first.written_bytes)
        reasons = (
            (
                self._before.wall_s + after_s > limits.request_s,
                f"it took more than {limits.request_s / 60:g} minutes",
                "minutes",
            ),
            (
                use.memory_bytes > limits.memory_bytes,
                f"it took more than {limits.memory_bytes >> 20} MiB of memory",
                "memory_mib",
            ),
            (disk_bytes > limits.disk_bytes, f"it wrote more than {limits.disk_bytes >> 20} MiB", "disk_mib"),
            (self._takes_memory_reserve(use), "it took memory that the machine cannot spare now", "memory_mib"),
            (self._takes_disk_reserve(use), "it took disk space that the machine cannot spare now", "disk_mib"),
            (use.files > limits.files_max, f"it has made more than {limits.files_max} files", ""),
            (
                use.log_bytes - first.log_bytes > limits.log_bytes,
                f"it printed more than {limits.log_bytes >> 20} MiB",
                "log_mib",
            ),
            (use.threads > self._threads_max, f"it has started more than {self._threads_max} threads", ""),
            (
                self.cpu_s > self._threads * after_s + SPARE_CPU_S,
                f"it computed with more than {self._threads} threads",
                "threads",
            ),
        )
        for is_exceeded, text, setting in reasons:
            if is_exceeded:
                return text + (f"; the limit is [training.code] {setting}" if setting else "")
        return ""

    def _takes_memory_reserve(self, use: _Use) -> bool:
        assured = self._limits.assured_memory_bytes
        if assured is None or use.memory_bytes <= assured:
            return False
        is_short = (available_memory_bytes() or 0) < MEMORY_RESERVE_SHARE * usable_memory_bytes()
        return is_short and self._measure_own_memory() > assured

    def _measure_own_memory(self) -> int:
        return sum(_share_of_memory(Path(f"/proc/{pid}")) for pid in self._pids) + self._children_bytes

    def _takes_disk_reserve(self, use: _Use) -> bool:
        assured = self._limits.assured_disk_bytes
        if assured is None or use.files_bytes <= assured:
            return False
        return shutil.disk_usage(self._folder).free < DISK_RESERVE_BYTES

    def _look(self) -> _Use:
        ticks = threads = memory = written = 0
        for pid in self._pids:
            proc = Path(f"/proc/{pid}")
            times = stat_fields(proc / "stat")
            status, io = _fields(proc / "status"), _fields(proc / "io")
            ticks += _ticks(times)
            threads += status["Threads"]
            memory += sum(status.get(field, 0) for field in ("RssAnon", "RssShmem", "VmSwap")) << 10
            written += io["write_bytes"]  # to disks, also through mapped files
            if len(self._pids) == 1:  # several also write to each other
                written = max(written, io["wchar"])  # to any file system
        if memory > self._limits.memory_bytes:
            memory = self._without_shared(memory)
        if len(self._pids) > 1:
            memory += _queued_bytes(Path(f"/proc/{self._pids[0]}/net"))
        if self._limits.may_compile:
            children = measure_children(self._pids)
            ticks, threads, written = ticks + children.ticks, threads + children.threads, written + children.written
            # Until a child has become its program, it shows its parent's memory. So only what lasts counts.
            memory += min(children.memory, self._children_bytes)
            self._children_bytes = children.memory
        files, files_bytes = _files(self._folder, files_max=self._limits.files_max)
        return _Use(
            cpu_s=ticks / os.sysconf("SC_CLK_TCK"),
            threads=threads,
            memory_bytes=memory,
            written_bytes=written,
            files=files,
            files_bytes=files_bytes,
            log_bytes=_size(self._folder.with_suffix(".log")),
        )

    def _without_shared(self, memory: int) -> int:
        """Return the processes' memory without double counting shared pages, such as the fork server's PyTorch."""
        is_due = self._looks_at_shared % SHARED_LOOKS == 0
        self._looks_at_shared += 1
        if is_due or memory - self._shared_bytes > self._limits.memory_bytes:
            own = sum(_share_of_memory(Path(f"/proc/{pid}")) for pid in self._pids)
            self._shared_bytes = memory - own
        return memory - self._shared_bytes


class ChildrenUse(Struct):
    """What the programs that trainers have started use together; memory and writes in bytes."""

    ticks: int
    threads: int
    memory: int
    written: int


def measure_children(leaders: Collection[int]) -> ChildrenUse:
    """Measure the other processes in the groups of these, which the sandbox lets none of them leave."""
    ticks = threads = memory = written = 0
    for pid in (int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()):
        with suppress(OSError):  # it is ending, or belongs to another user
            if pid not in leaders and os.getpgid(pid) in leaders:
                proc = Path(f"/proc/{pid}")
                status = _fields(proc / "status")
                threads += status.get("Threads", 1)
                memory += sum(status.get(field, 0) for field in ("RssAnon", "RssShmem", "VmSwap")) << 10
                ticks += _ticks(stat_fields(proc / "stat"))
                written += _fields(proc / "io")["write_bytes"]
    return ChildrenUse(ticks, threads, memory, written)


def _ticks(times: Sequence[str]) -> int:
    """Return the CPU time of a process, and of the children whose end it has waited for."""
    return sum(map(int, times[11:15]))


def share_done(share: float) -> float:
    """Estimate progress from the share of the expected time that was used; it keeps growing and stays below 1."""
    known = 0.9
    return share if share < known else 1.0 - known * (1.0 - known) / share


def _fields(path: Path) -> dict[str, int]:
    """Read ``name: number`` lines."""
    pairs = (line.split()[:2] for line in path.read_text(errors="replace").splitlines())
    return {pair[0].rstrip(":"): int(pair[1]) for pair in pairs if len(pair) > 1 and pair[1].isdigit()}


def _share_of_memory(proc: Path) -> int:
    """Return the size of a process's memory, bytes; a page that n processes use counts as 1/n."""
    found = _fields(proc / "smaps_rollup")
    return sum(found.get(field, 0) for field in ("Pss_Anon", "Pss_Shmem", "SwapPss")) << 10


def size_of(folder: Path, without: Collection[str] = (), files_max: int = FILES_MAX) -> int:
    """The size of the files in a folder, bytes; ``without``: the names of subfolders that do not count."""
    return _files(folder, without, files_max)[1]


def _queued_bytes(network: Path) -> int:
    """Return the size of what was sent and not read yet in a network namespace: it is in the kernel's memory."""
    tables = [path.read_text() for name in ("tcp", "tcp6") if (path := network / name).exists()]
    queues = (line.split()[4].split(":") for text in tables for line in text.splitlines()[1:])
    return sum(int(sent, 16) + int(received, 16) for sent, received in queues)


def _files(folder: Path, without: Collection[str] = (), files_max: int = FILES_MAX) -> tuple[int, int]:
    """Return number and size of the files in a folder, up to the limit of their number."""
    count = size = 0
    for parent, folders, names in os.walk(folder):
        if parent == str(folder):
            folders[:] = [directory for directory in folders if directory not in without]
        for name in names:
            size += _size(Path(parent, name))
        count += len(folders) + len(names)
        if count > files_max:
            break
    return count, size


def _size(path: Path) -> int:
    try:
        return path.lstat().st_blocks * 512
    except OSError:
        return 0

"""The models of one worker: which it knows, and which have a session in memory.

The worker keeps each model's file descriptor and digest, so it can recreate a session that was evicted.
Requests for that model wait meanwhile; others do not. Sessions are evicted, least recently used first, when all
together exceed their memory budget. When the machine runs short of memory, idle ones are evicted too.

ONNX Runtime fixes the threads of a session when it creates it. So a model that has had long runs at a quiet site gets a
second session with several threads. Those only use memory that is to spare, and are evicted first.
"""

import contextlib
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from agent.drivers.hardware.sysfs_facts import memory_cgroup
from agent.drivers.system.memory_tuning import trim_heap
from agent.foundation.errors import AtollError, Busy, Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.memory_shortage import Shortage
from agent.logic.serving.batch_selection import ROWS_MAX, BatchSizes
from agent.logic.serving.onnx.map_and_sequence_rewriting import with_tensors_only
from agent.wire.membership_records import Device
from agent.workers.onnx.batch_safety import is_trusted, why_not_batched
from agent.workers.onnx.scheduler import Runner, ScheduledModel
from agent.workers.onnx.session_opening import SessionOpener
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.request_state import Work
from agent.workers.runtime.session import CPU_PROVIDER, ModelSession

FILES_MAX = 8000
"""Most files of all models of one worker: each needs a descriptor, limited by ``sandbox.OPEN_FILES_MAX``. Large
fleets have 500 models."""
IDLE_AFTER_S = 60.0
"""Time without requests after which a session counts as idle."""
CHECKED_FROM_BYTES = 1 << 30
"""For smaller weights, what other processes take or free while they load counts as much as their own size."""
LOW_MEMORY_SHARE = 0.05
"""Share of the machine's memory; with less available it is short of memory."""
MEMORY_CHECK_EVERY_S = 30.0
"""Interval of checking the machine's memory."""
PARALLEL_MAX = 16
"""Most second sessions of a site: each has up to 64 threads, and a site may have 4,096."""
LOADING_FACTOR = 4
"""Free memory that a second session needs, as a multiple of its size: the file is copied and parsed while it loads."""

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Opened(Struct):
    """A loaded model."""

    session: ModelSession
    skipped: tuple[str, ...]
    """Why each preferred execution provider was skipped."""
    cost_bytes: int
    alone: str = ""
    """Why its requests are not batched; empty if they are."""
    is_fused: bool = False
    may_fuse: bool = False
    """Whether it was found to give the same answers with fused operators, up to rounding."""


@dataclass(slots=True)
class _KnownModel:
    source: Source
    may_batch: bool
    cost_bytes: int = 0
    """The memory of one session."""
    is_fused: bool = False
    waiting: list[Work] = field(default_factory=list)


class MemoryReader:
    """Reads the memory use of process and machine, from files opened before the sandbox closes."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._own = os.open("/proc/self/statm", os.O_RDONLY | os.O_CLOEXEC)
        self._machine = os.open("/proc/meminfo", os.O_RDONLY | os.O_CLOEXEC)
        self._group: list[int] = []
        """Limit and use of the control group; empty if it has none."""
        if (group := memory_cgroup(root)) is not None:
            with contextlib.suppress(OSError):
                names = ("memory.max", "memory.stat")
                self._group = [os.open(group / name, os.O_RDONLY | os.O_CLOEXEC) for name in names]

    def held_bytes(self) -> int:
        """Resident memory of this process."""
        return int(os.pread(self._own, 256, 0).split()[1]) * _PAGE_BYTES

    def available_share(self) -> float:
        """Return the share of the memory that is available, in the machine or else in the control group."""
        machine = _numbers(self._machine)
        share = machine["MemAvailable"] / machine["MemTotal"]
        left, limit = self._of_group()
        return min(share, left / limit) if limit else share

    def spare_bytes(self) -> int:
        """Return how much more memory the site can take before the machine runs short or its control group is full."""
        machine = _numbers(self._machine)
        spare = round(machine["MemAvailable"] - 2 * LOW_MEMORY_SHARE * machine["MemTotal"]) << 10
        left, limit = self._of_group()
        return min(spare, left) if limit else spare

    def obtainable_bytes(self) -> int:
        """Return how much more memory this process can take, with swap, before the kernel kills one."""
        machine = _numbers(self._machine)
        left, limit = self._of_group()
        available = machine["MemAvailable"] << 10
        return (min(available, left) if limit else available) + (machine.get("SwapFree", 0) << 10)

    def _of_group(self) -> tuple[int, int]:
        """Return what the control group has left, and its limit; zeros if it has none."""
        if not (self._group and (limit := os.pread(self._group[0], 32, 0).strip()).isdigit()):
            return 0, 0
        used = _numbers(self._group[1])  # without cached files, which the kernel drops
        return int(limit) - used.get("anon", 0) - used.get("shmem", 0), int(limit)


def _numbers(descriptor: int) -> dict[str, int]:
    """Read lines that begin with a name and a number."""
    lines = map(str.split, os.pread(descriptor, 4096, 0).decode("ascii", "replace").splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines if len(words) > 1}


class ModelLoader:
    """Loads, evicts and reloads models in a thread of its own."""

    def __init__(
        self,
        runner: Runner,
        memory: MemoryReader,
        budget_bytes: int,
        *,
        rows_max: int = ROWS_MAX,
        trusted: Collection[str] = (),
        opener: SessionOpener = SessionOpener(),  # noqa: B008 - frozen
        parallel_bytes: int = 0,
        parallel_max: int = PARALLEL_MAX,
        compares_fusion: bool = False,
    ) -> None:
        """Start the loader thread.

        Args:
            runner: runs the models.
            memory: memory use of process and machine.
            budget_bytes: limit for all sessions together; one may always stay.
            rows_max: largest batch; 1: no batches.
            trusted: names of models that the operator wants batched.
            opener: makes the sessions.
            parallel_bytes: limit for all second sessions together.
            parallel_max: limit for their number.
            compares_fusion: whether to find out ``Opened.may_fuse``.
        """
        self._opener, self._compares_fusion = opener, compares_fusion
        self._parallel_bytes, self._parallel_max = parallel_bytes, parallel_max
        self._runner, self._memory, self.budget_bytes = runner, memory, budget_bytes
        self._rows_max, self._trusted = rows_max, trusted
        self._known: dict[bytes, _KnownModel] = {}
        self._lock = threading.Lock()
        self._tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.on_unreadable: Callable[[bytes], object] = lambda _: None
        """Called with the key of a model whose file no longer matches its digest."""
        runner.on_evicted = self.reload
        runner.on_slow = lambda key: self.call_soon(partial(self._add_parallel, key))
        threading.Thread(target=self._work_forever, name="loader", daemon=True).start()

    def call_soon(self, task: Callable[[], None]) -> None:
        """Run ``task`` in the loader thread, after earlier tasks."""
        self._tasks.put(task)

    def add(self, key: bytes, source: Source) -> Opened:
        """Load a new model, or replace one.

        Always takes over the descriptors. The old session serves until the new one is ready, and stays if the
        new one is refused.

        Raises:
            LoadRefused, Malformed: the model cannot be served.
            Busy: the models that are known already have ``FILES_MAX`` files.
        """
        if key not in self._known and self._files() >= FILES_MAX:
            source.close()
            raise Busy(f"the models that are known here already have {FILES_MAX} files")
        try:
            opened = self._open(source, is_new=True)
        except BaseException:
            source.close()
            raise
        with self._lock:
            former = self._known.get(key)
            self._known[key] = known = _KnownModel(source, not opened.alone)
            if former is not None:
                known.waiting = former.waiting
                former.source.close()
        self._start_serving(key, known, opened)
        self._follow_other_version(key)
        return opened

    def remove(self, key: bytes) -> None:
        """Remove a model; its running requests are completed."""
        with self._lock:
            known = self._known.pop(key, None)
            self._runner.models.pop(key, None)
        if known is not None:
            known.source.close()
            if known.waiting:
                self._runner.put(known.waiting)  # they fail with "model is not loaded"
        self._runner.trim_soon()

    def trust(self, trusted: Collection[str]) -> None:
        """Decide anew on batches for each model that joins or leaves these names. Call it in the loader's thread."""
        former, self._trusted = self._trusted, trusted
        for key, known in tuple(self._known.items()):
            if is_trusted(known.source.name, former) == is_trusted(known.source.name, trusted):
                continue
            known.may_batch = False
            if (loaded := self._runner.models.get(key)) is not None:
                loaded.sizes = BatchSizes(1, is_on_gpu=loaded.is_on_gpu)
            with contextlib.suppress(AtollError, MemoryError, OSError):  # its requests then run alone
                opened = self._open(known.source, is_new=True)
                known.may_batch = not opened.alone
                self._start_serving(key, known, opened)

    def reload(self, works: list[Work]) -> bool:
        """Hold requests for an evicted model and reload it; False if it is unknown."""
        key = works[0].ring.key
        with self._lock:
            known = self._known.get(key)
            if known is None:
                return False
            if key in self._runner.models:  # it was reloaded meanwhile
                self._runner.put(works)
                return True
            known.waiting += works
            if len(known.waiting) == len(works):
                self._tasks.put(lambda: self._reload(key))
        return True

    # --- in the loader's thread ------------------------------------------------------------------
    def _work_forever(self) -> None:
        while True:
            try:
                task = self._tasks.get(timeout=MEMORY_CHECK_EVERY_S if self._runner.models else None)
            except queue.Empty:
                self._evict_idle()
            else:
                task()
                self._runner.trim_soon()

    def _reload(self, key: bytes) -> None:
        known = self._known.get(key)
        if known is None:
            return
        error: AtollError | MemoryError | None = None
        with self._lock:
            waiting_now = tuple(known.waiting)
        for work in waiting_now:  # so that they are blamed if the process crashes
            work.mark_running(True)
        try:
            self._start_serving(key, known, self._open(known.source))
        except AtollError as refused:
            error = Busy("the model cannot be loaded again now", why=str(refused))
            if isinstance(refused, Malformed):
                self.on_unreadable(key)
        except MemoryError as short:
            error = short
        for work in waiting_now:
            work.mark_running(False)
        with self._lock:
            waiting, known.waiting = known.waiting, []
        if error is None:
            self._runner.put(waiting)
            return
        for work in waiting:
            self._runner.fail(work, error)

    def _open(self, source: Source, *, is_new: bool = False) -> Opened:
        self._require_memory(source)
        before = self._memory.held_bytes()
        content = with_tensors_only(source.read())
        session, passed, is_fused = self._opener.first(source, content)
        may_fuse = self._compares_fusion and self._opener.may_fuse(source, content, session)
        size = len(content)
        alone = why_not_batched(session, content, self._trusted) if is_new and self._rows_max > 1 else ""
        del content
        cost_bytes = max(size, self._memory.held_bytes() - before - size)
        if session.uses_cuda and DUTIES.has_own_memory:  # its weights are not in the host's memory
            trim_heap()
            cost_bytes = max(0, self._memory.held_bytes() - before)
        return Opened(session, passed, cost_bytes, alone, is_fused, may_fuse)

    def _require_memory(self, source: Source) -> None:
        """Refuse weights that cannot fit. The kernel would end this process, and with it the site's other models."""
        if source.weights is None or not {CPU_PROVIDER}.issuperset(source.providers):
            return
        needed = os.fstat(source.weights.descriptor).st_size
        if needed >= CHECKED_FROM_BYTES and needed > (obtainable := self._memory.obtainable_bytes()):
            raise LoadRefused(
                f"{Shortage.HOST}: its weights take {needed / 2**30:.1f} GiB, and {obtainable / 2**30:.1f} are free",
                mend="unload other models, or serve it at a site with more memory",
            )

    def _start_serving(self, key: bytes, known: _KnownModel, opened: Opened) -> None:
        known.cost_bytes, known.is_fused = opened.cost_bytes, opened.is_fused
        # Work on the CPU would keep the GPU's only runner from other models.
        is_on_gpu = opened.session.device is Device.GPU
        sizes = BatchSizes(self._rows_max if known.may_batch else 1, is_on_gpu=is_on_gpu)
        loaded = ScheduledModel(opened.session, known.source.site, sizes, time.monotonic(), is_on_gpu=is_on_gpu)
        if self._opener.quiet_threads > 1 and opened.session.device is Device.CPU:
            loaded.asks_at = 0.0
        with self._lock:
            if self._known.get(key) is known:
                self._runner.models[key] = loaded
        self._make_room(key)

    def _follow_other_version(self, key: bytes) -> None:
        """Give a new version a second session at once if another version has one.

        A rollout compares the slowest requests of the two versions.
        """
        models = self._runner.models
        if (loaded := models.get(key)) is None or loaded.asks_at == math.inf:
            return
        for other in tuple(models.values()):
            if other.parallel is not None and other.session.name == loaded.session.name:
                loaded.choice = other.choice.copy()
                if not self._make_room_for_parallel(self._cost(key)):
                    other.drop_parallel()
                self._add_parallel(key)
                return

    def _add_parallel(self, key: bytes) -> None:
        """Give a model its second session, if there is room for it and its answers are the same."""
        known, loaded = self._known.get(key), self._runner.models.get(key)
        if known is None or loaded is None or loaded.parallel is not None:
            return
        if not self._make_room_for_parallel(known.cost_bytes):
            loaded.asks_at = time.monotonic() + IDLE_AFTER_S
            return
        loaded.asks_at = math.inf
        with contextlib.suppress(AtollError, MemoryError, OSError):  # the first session serves on
            content = with_tensors_only(known.source.read())
            loaded.parallel = self._opener.second(known.source, content, loaded.session, is_fused=known.is_fused)

    def _make_room_for_parallel(self, cost_bytes: int) -> bool:
        """Evict idle second sessions until another one fits; False if it does not."""
        if cost_bytes > min(self._parallel_bytes, self._memory.spare_bytes() // LOADING_FACTOR):
            return False
        with self._lock:
            models = self._runner.models
            spare = min(self._parallel_bytes, self.budget_bytes - sum(map(self._cost, models)))
            kept = self._with_parallel()
            while len(kept) >= self._parallel_max or sum(map(self._cost, kept)) + cost_bytes > spare:
                if not kept or models[kept[0]].used_at > time.monotonic() - IDLE_AFTER_S:
                    return False
                models[kept.pop(0)].drop_parallel()
        return True

    def _with_parallel(self) -> list[bytes]:
        """Return the models that have a second session, the least recently used first."""
        models = self._runner.models
        found = (key for key, model in models.items() if model.parallel is not None)
        return sorted(found, key=lambda key: models[key].used_at)

    def _make_room(self, kept: bytes) -> None:
        """Evict sessions until the budget is met, least recently used first, never ``kept``."""
        with self._lock:
            by_use = sorted(self._runner.models.items(), key=lambda pair: pair[1].used_at)
            parallel = self._with_parallel()
            held = sum(map(self._cost, (*self._runner.models, *parallel)))
            for key in parallel:
                if held > self.budget_bytes:
                    self._runner.models[key].drop_parallel()
                    held -= self._cost(key)
            for key, _ in by_use:
                if held <= self.budget_bytes:
                    break
                if key != kept:
                    del self._runner.models[key]
                    held -= self._cost(key)

    def _files(self) -> int:
        return sum(len(known.source.descriptors) for known in self._known.values())

    def _cost(self, key: bytes) -> int:
        known = self._known.get(key)
        return 0 if known is None else known.cost_bytes

    def _evict_idle(self) -> None:
        """Evict idle sessions, and all second sessions, if the machine is short of memory."""
        if self._memory.available_share() > LOW_MEMORY_SHARE:
            return
        idle_since = time.monotonic() - IDLE_AFTER_S
        with self._lock:
            idle = [k for k, model in self._runner.models.items() if model.used_at < idle_since]
            for key in (parallel := self._with_parallel()):
                self._runner.models[key].drop_parallel()
            for key in idle:
                del self._runner.models[key]
        if idle or parallel:
            self._runner.trim_soon()

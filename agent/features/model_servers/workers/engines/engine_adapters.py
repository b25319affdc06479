"""The adapters of one engine: unpacks and checks them, and has the engine load those that requests need.

An engine that loads adapters while it runs has only those in its memory unpacked.
"""

import errno
import math
import os
import shutil
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Final, NoReturn

from agent.drivers.model_files.safetensors_files import read_header
from agent.features.model_servers.drivers.model_archive import ADAPTER_WEIGHTS, unpack_archive
from agent.features.model_servers.drivers.model_server_client import ModelServer, NoResponse
from agent.features.model_servers.workers.engines.adapter_trials import AdapterTrials, Trial
from agent.features.model_servers.workers.engines.engine import Adapter, Engine
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import AtollError, Busy, Malformed, Unreachable, UsageError
from agent.logic.serving.language_tasks import GENERATE
from agent.wire.limits import ADAPTERS_MAX
from agent.wire.worker_messages import AdapterInMemory, AdapterLoaded, LoadModel, ModelUnreadable
from agent.workers.runtime.control_channel import refusal

SETTLE_S: Final = 0.5
SETTLE_S_MAX: Final = 10.0
"""An engine that must start again for adapters waits until none has come for the first time, at most for the second."""
RETRY_S: Final = 1.0


@dataclass(slots=True, eq=False)
class HeldAdapter:
    """An adapter that this worker has checked."""

    message: LoadModel
    adapter: Adapter
    archive: int
    """Its open file."""
    is_ready: bool = False
    """The engine has loaded it at least once."""
    load_us: int = 0
    """How long that has taken."""


class EngineAdapters:
    """Any thread may call it. One thread runs ``run``."""

    def __init__(
        self,
        engine: Engine,
        server: ModelServer,
        folder: Path,
        trials: AdapterTrials,
        report: Callable[[object], object],
        on_silence: Callable[[], None],
    ) -> None:
        """``folder``: for the adapters' files, which the engine can read. ``report`` tells the control process.

        ``on_silence`` is called when the engine has not answered in time.
        """
        self._on_silence = on_silence
        self._engine = engine
        self._server = server
        self._folder = folder
        self._trials = trials
        self._report = report
        self._held: dict[bytes, HeldAdapter] = {}
        self._changes: SimpleQueue[tuple[LoadModel, int] | bytes] = SimpleQueue()
        """Adapters with their open files, and the keys of those to remove. The site has at most ``ADAPTERS_MAX``."""
        self._lock = threading.Lock()
        self._loading = threading.Lock()
        """Engines load one adapter at a time."""
        self._in_memory: OrderedDict[HeldAdapter, None] = OrderedDict()
        """The one that was used last is at the end."""
        self._unpacked: set[HeldAdapter] = set()
        """Those that the engine may have loaded, and whose files are on disk. ``_loading`` guards it."""
        self._users = Counter[HeldAdapter]()
        self._first_new_at = math.inf
        self._last_new_at = -math.inf
        self._has_started = threading.Event()
        self._is_stuck = False

    # --- what the control process wants ----------------------------------------------------------
    def add(self, message: LoadModel, descriptor: int) -> None:
        """Take an adapter, and close the descriptor afterwards."""
        self._changes.put((message, descriptor))

    def remove(self, key: bytes) -> None:
        """Drop an adapter that has no more requests."""
        self._changes.put(key)

    def run(self) -> NoReturn:
        """Make the changes in their order."""
        while True:
            change = self._changes.get()
            if isinstance(change, bytes):
                self._remove(change)
                continue
            message, descriptor = change
            try:
                self._remove(message.key)
                self._add(message, descriptor)
            except (AtollError, OSError) as error:
                self._refuse(message.key, error)
            finally:
                os.close(descriptor)

    def _add(self, message: LoadModel, descriptor: int) -> None:
        if len(self._held) >= ADAPTERS_MAX:
            raise UsageError(
                f"its base has {ADAPTERS_MAX} adapters here already", mend="withdraw those that are unused"
            )
        if self._engine.task != GENERATE:
            raise UsageError("its base generates no text")
        name = f"adapter{message.key.hex()}"
        folder = self._folder / name
        if self._engine.loads_adapters and (trial := self._trials.read(descriptor)):
            held = HeldAdapter(message, Adapter(name, folder, trial.rank), os.dup(descriptor), load_us=trial.load_us)
            with self._lock:
                self._held[message.key] = held
            self._mark_ready(held)
            self._report(AdapterInMemory(message.key, held.load_us))
            return
        self._unpack_into(folder, descriptor, message.key)
        adapter = Adapter(name, folder, _read_rank(folder))
        self._engine.check_adapter(adapter)
        held = HeldAdapter(message, adapter, os.dup(descriptor))
        with self._lock:
            self._held[message.key] = held
            if not self._engine.loads_adapters:
                self._last_new_at = time.monotonic()
                self._first_new_at = min(self._first_new_at, self._last_new_at)
                return
        self._try(held)

    def _try(self, held: HeldAdapter) -> None:
        """Have the engine load a new adapter, because only that shows whether it can."""
        while not held.is_ready:
            self._has_started.wait()
            try:
                self.take(held)
            except NoResponse as error:  # another try would only end the next engine too
                raise UsageError(f"{self._engine.label} has not loaded it in time", why=error.why) from None
            except Unreachable:
                time.sleep(RETRY_S)  # the engine is started again
            else:
                self.give_back(held)
                self._trials.write(held.archive, Trial(held.adapter.rank, held.load_us))
                self._mark_ready(held)

    def _mark_ready(self, held: HeldAdapter) -> None:
        held.is_ready = True
        self._report(AdapterLoaded(held.message.key))

    def _refuse(self, key: bytes, error: Exception) -> None:
        self._remove(key)
        if isinstance(error, OSError):
            error = _cannot_unpack(error)
        # If the site is to blame, the control process sends the adapter again.
        self._report(refusal(key, error, is_temporary=isinstance(error, Busy)))

    def _remove(self, key: bytes) -> None:
        with self._lock:
            held = self._held.pop(key, None)
        if held is not None:
            with self._loading:
                if self._engine.loads_adapters and held in self._in_memory:
                    with suppress(Unreachable):  # its next start will not have the adapter
                        self._unload(held)
                self._unpacked.discard(held)
                os.close(held.archive)
            self._engine.forget_adapter(held.adapter)
        shutil.rmtree(self._folder / f"adapter{key.hex()}", ignore_errors=True)

    # --- the engine's starts -----------------------------------------------------------------------
    @property
    def needs_restart(self) -> bool:
        """Whether adapters wait for the engine's next start."""
        now = time.monotonic()
        is_settled = now >= self._last_new_at + SETTLE_S and self._changes.empty()
        return self._first_new_at < math.inf and (is_settled or now >= self._first_new_at + SETTLE_S_MAX)

    def begin_start(self) -> list[HeldAdapter]:
        """Return the adapters that the engine has to read at its start."""
        self._has_started.clear()
        with self._lock:
            self._first_new_at = math.inf
            lost = [*self._in_memory]
            self._in_memory.clear()
            starting = [] if self._engine.loads_adapters else [*self._held.values()]
        for held in lost:
            self._report(AdapterInMemory(held.message.key, held.load_us))
        return starting

    def end_start(self, started: list[HeldAdapter]) -> None:
        """Note that the engine runs, with what ``begin_start`` has returned."""
        self._is_stuck = False
        self._has_started.set()
        for held in started:
            if not held.is_ready and self._held.get(held.message.key) is held:
                self._mark_ready(held)

    def refuse_new(self, started: list[HeldAdapter], error: Exception) -> bool:
        """Blame a failed start on the adapters that the engine has never loaded; False if there is none."""
        new = [held for held in started if not held.is_ready]
        for held in new:
            self._refuse(held.message.key, error)
        return bool(new)

    # --- requests ----------------------------------------------------------------------------------
    def is_ready(self, key: bytes) -> bool:
        """Whether the engine has loaded an adapter at least once."""
        held = self._held.get(key)
        return held is not None and held.is_ready

    def find(self, key: bytes) -> HeldAdapter:
        """Return an adapter that is ready; raise ``Unreachable`` for any other."""
        held = self._held.get(key)
        if held is None or not held.is_ready:
            raise _not_here()
        return held

    def take(self, held: HeldAdapter) -> None:
        """Keep an adapter in the engine's memory until ``give_back``; raises as ``Engine.load_adapter``."""
        if not self._engine.loads_adapters or self._use_if_loaded(held):
            return
        with self._loading:
            if self._use_if_loaded(held):
                return
            if self._held.get(held.message.key) is not held:  # its archive is closed
                raise _not_here()
            while (unused := self._find_surplus()) is not None:
                self._report(AdapterInMemory(unused.message.key, unused.load_us))
                self._unload(unused)
            begun = time.monotonic()
            try:
                self._unpack(held)
                with self._watching():
                    self._engine.load_adapter(self._server, held.adapter)
            except UsageError as error:
                if held.is_ready:  # no longer: the control process sends it again, and a new trial decides
                    self._trials.forget(held.archive)
                    self._report(refusal(held.message.key, error, is_temporary=True))
                raise
            held.load_us = max(1, round((time.monotonic() - begun) * 1e6))
            with self._lock:
                self._in_memory[held] = None
                self._users[held] += 1
        if held.is_ready:
            self._report(AdapterInMemory(held.message.key, 0))

    def give_back(self, held: HeldAdapter) -> None:
        """Undo ``take``."""
        if self._engine.loads_adapters:
            with self._lock:
                self._users -= Counter([held])

    def _unpack(self, held: HeldAdapter) -> None:
        """Put an adapter's files on disk, in place of those that the engine no longer has."""
        with self._lock:
            unused = self._unpacked - {held, *self._in_memory}
        for other in unused:
            shutil.rmtree(other.adapter.folder, ignore_errors=True)
        self._unpacked = (self._unpacked - unused) | {held}
        folder = held.adapter.folder
        if folder.exists():
            return
        try:
            self._unpack_into(folder, held.archive, held.message.key)
        except (Malformed, OSError) as error:
            shutil.rmtree(folder, ignore_errors=True)
            raise _cannot_unpack(error) from None

    def _unpack_into(self, folder: Path, archive: int, key: bytes) -> None:
        """As ``unpack_archive``, but leave the disk's reserve to the site's database, and report damage."""
        if shutil.disk_usage(folder.parent).free < os.fstat(archive).st_size + RESERVE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        folder.mkdir()
        try:
            unpack_archive(archive, folder)
        except (Malformed, OSError) as error:
            if isinstance(error, Malformed) or error.errno == errno.EIO:
                self._report(ModelUnreadable(key))
            raise

    def _use_if_loaded(self, held: HeldAdapter) -> bool:
        with self._lock:
            if held not in self._in_memory:
                return False
            self._in_memory.move_to_end(held)
            self._users[held] += 1
            return True

    def _find_surplus(self) -> HeldAdapter | None:
        """Take the adapter that has to make room for another. If all have requests, the engine gets one more."""
        with self._lock:
            if len(self._in_memory) < self._engine.settings.adapters:
                return None
            unused = next((held for held in self._in_memory if not self._users[held]), None)
            if unused is not None:
                del self._in_memory[unused]
            return unused

    def _unload(self, held: HeldAdapter) -> None:
        with self._lock:
            self._in_memory.pop(held, None)
        try:
            with self._watching():
                self._engine.unload_adapter(self._server, held.adapter)
        except UsageError as error:
            print(f"atoll: {held.message.name} is not unloaded: {error}", flush=True)  # noqa: T201 - the model's log

    @contextmanager
    def _watching(self) -> Iterator[None]:
        """An engine that is stuck in one change of its adapters makes no other, so nobody asks it again."""
        if self._is_stuck:
            raise Unreachable(
                f"{self._engine.label} does not load adapters", mend="the site starts it again; ask again"
            )
        try:
            yield
        except NoResponse:
            self._is_stuck = True
            self._on_silence()
            raise


def _cannot_unpack(error: Exception) -> Busy:
    return Busy("this site cannot unpack the adapter", why=str(error), mend="check its disk, and free space there")


def _not_here() -> Unreachable:
    return Unreachable("the adapter is not loaded at this site", mend="ask again")


def _read_rank(folder: Path) -> int:
    """Return the highest rank among the tensors; the configuration has only the usual one."""
    tensors = read_header(folder / ADAPTER_WEIGHTS).tensors
    ranks = [tensor.shape[-2] for name, tensor in tensors.items() if ".lora_A." in name and len(tensor.shape) > 1]
    if not ranks:
        raise Malformed("it has no tensors of LoRA")
    return max(ranks)

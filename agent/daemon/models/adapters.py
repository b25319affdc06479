"""Hands each adapter to the workers of its base model, and tells the site what becomes of it.

An adapter is ready once a worker has loaded it, for as long as its base is ready. It stays so while a worker starts
again, and gets the adapters anew.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

from agent.daemon.models.model_files import ModelFiles
from agent.daemon.models.worker_process import WorkerProcess
from agent.logic.serving.language_interface import language_signature
from agent.logic.site.site_events_and_effects import AdapterLoadTimes, BlobDamaged, ModelFailed, ModelReady, SiteEvent
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import BEING_LOADED, base_key, model_key
from agent.wire.worker_messages import AdapterInMemory, AdapterLoaded, ModelRefused, ModelUnreadable, UnloadModel

REPORT_EVERY_S = 1.0
"""Adapters may enter and leave an engine's memory with every request."""
SEND_AGAIN_S = 10.0
"""The wait before an adapter is sent to its worker again after a temporary failure, such as a full disk."""


@dataclass(slots=True)
class _Base:
    """A model version whose adapters this site serves, or may serve."""

    adapters: dict[bytes, ModelVersion] = field(default_factory=dict)
    loaded: set[bytes] = field(default_factory=set)
    """The adapters that a worker has loaded."""
    ready: ModelReady | None = None
    """What the site was last told of the base, unless that was a failure."""
    sent: WeakKeyDictionary[WorkerProcess, set[bytes]] = field(default_factory=WeakKeyDictionary)
    """The workers that have been sent the base, and the adapters that each has been sent."""


class Adapters:
    """All adapters of this site."""

    def __init__(
        self, files: ModelFiles, feed: Callable[[SiteEvent], None], spawn: Callable[..., "asyncio.Task[object]"]
    ) -> None:
        self._files = files
        self._feed = feed
        self._spawn = spawn
        self._bases: defaultdict[bytes, _Base] = defaultdict(_Base)
        self._base_keys: dict[bytes, bytes] = {}
        self._load_times: dict[bytes, int] = {}
        self._postponed: set[bytes] = set()
        self._sending = asyncio.Lock()
        """One file is checked and open at a time."""

    def find_base(self, key: bytes) -> bytes | None:
        """Return the key of an adapter's base; None for any other key."""
        return self._base_keys.get(key)

    def list_keys(self, base: bytes) -> list[bytes]:
        """Return the adapters of a model."""
        return [*self._bases[base].adapters] if base in self._bases else []

    # --- what the site wants -----------------------------------------------------------------------
    def want(self, version: ModelVersion) -> None:
        """Load an adapter, now or when its base has a worker."""
        key = model_key(version.name, version.version)
        base = self._bases[base_key(version)]
        if key not in base.adapters or base.adapters[key].blobs != version.blobs:
            self.unload(key)
        base.adapters[key] = version
        self._base_keys[key] = base_key(version)
        if key in base.loaded:
            asyncio.get_running_loop().call_soon(self._tell_ready, base, key)
        for worker in base.sent:
            self._spawn(self._send(base, worker, [key]))

    def unload(self, key: bytes) -> None:
        """Unload an adapter, or forget the workers of a base."""
        if (base := self._bases.get(key)) is not None:
            base.sent.clear()
            base.loaded.clear()
            base.ready = None
            if not base.adapters:
                del self._bases[key]
        if key not in self._base_keys:
            return
        base = self._bases[self._base_keys.pop(key)]
        del base.adapters[key]
        base.loaded.discard(key)
        for worker, sent in base.sent.items():
            if key in sent:
                sent.remove(key)
                worker.post(UnloadModel(key))

    # --- the base and its workers --------------------------------------------------------------------
    def add_worker(self, key: bytes, worker: WorkerProcess) -> None:
        """Note that a new process has been sent the model with this key."""
        base = self._bases[key]
        base.sent[worker] = set()
        self._spawn(self._send(base, worker, [*base.adapters]))

    def remove_worker(self, key: bytes, worker: WorkerProcess) -> None:
        """Note that a worker of this model has ended, or gets no more requests."""
        if key in self._bases:
            self._bases[key].sent.pop(worker, None)

    def follow(self, event: SiteEvent) -> None:
        """Take an event that the site has been told; if it concerns a base, tell the same of its adapters."""
        if not isinstance(event, ModelReady | ModelFailed) or (base := self._bases.get(event.key)) is None:
            return
        if isinstance(event, ModelReady):
            base.ready = event
            for key in [*base.loaded]:
                self._tell_ready(base, key)
        elif base.ready is not None and event.is_temporary:
            base.ready = None
            for key in [*base.loaded]:
                self._feed(ModelFailed(key, BEING_LOADED, is_temporary=True))

    def reported(self, message: AdapterLoaded | AdapterInMemory | ModelRefused | ModelUnreadable) -> None:
        """Handle what a worker says of an adapter."""
        key = message.key
        if key not in self._base_keys:
            return
        base = self._bases[self._base_keys[key]]
        if isinstance(message, ModelUnreadable):
            if key in base.loaded or key not in self._postponed:  # each waiting request may report it
                self._postpone(base, ModelRefused(key, "its file cannot be read", is_temporary=True))
                self._spawn(self._check_file(base.adapters[key]))
        elif isinstance(message, ModelRefused) and message.is_temporary:
            self._postpone(base, message)
        elif isinstance(message, ModelRefused):
            self._refuse(ModelFailed(key, message.reason))
        elif isinstance(message, AdapterInMemory):
            if not self._load_times:
                asyncio.get_running_loop().call_later(REPORT_EVERY_S, self._tell_load_times)
            self._load_times[key] = message.load_us
        elif key not in base.loaded:
            base.loaded.add(key)
            self._tell_ready(base, key)

    async def _check_file(self, version: ModelVersion) -> None:
        """Have the site fetch a damaged file again, after which it wants the adapter anew."""
        if (digest := await self._files.damaged(version)) is not None:
            self._feed(BlobDamaged(digest))

    def _postpone(self, base: _Base, refused: ModelRefused) -> None:
        """Send the adapter again later; workers that have it replace it then."""
        key = refused.key

        def send_again() -> None:
            self._postponed.discard(key)
            for worker in base.sent:
                self._spawn(self._send(base, worker, [key]))

        base.loaded.discard(key)
        for sent in base.sent.values():
            sent.discard(key)
        self._feed(ModelFailed(key, refused.reason, is_temporary=True))
        if key not in self._postponed:
            self._postponed.add(key)
            asyncio.get_running_loop().call_later(SEND_AGAIN_S, send_again)

    def _tell_ready(self, base: _Base, key: bytes) -> None:
        if base.ready is not None and key in base.loaded:
            version = base.adapters[key]
            metadata = language_signature(version.name, version.version, ()).metadata().decode()
            self._feed(replace(base.ready, key=key, metadata=metadata))

    def _tell_load_times(self) -> None:
        times, self._load_times = self._load_times, {}
        self._feed(AdapterLoadTimes(times))

    def _refuse(self, failed: ModelFailed) -> None:
        self.unload(failed.key)
        self._feed(failed)

    async def _send(self, base: _Base, worker: WorkerProcess, keys: Iterable[bytes]) -> None:
        sent = base.sent.get(worker)
        for key in keys:
            async with self._sending:
                if sent is not None and key not in sent and key in base.adapters:
                    await self._send_one(base, worker, sent, key)

    async def _send_one(self, base: _Base, worker: WorkerProcess, sent: set[bytes], key: bytes) -> None:
        version = base.adapters[key]

        def is_awaited() -> bool:  # after an await, the process may be a new one
            return base.sent.get(worker) is sent and key in base.adapters and base.adapters[key].blobs == version.blobs

        if not is_awaited():
            return
        match await worker.load(self._files, version, (), is_awaited):
            case True:
                sent.add(key)
            case False:
                pass  # it is no longer wanted, or the next process gets them all
            case BlobDamaged() as damaged:
                self._feed(damaged)
            case ModelFailed() as failed:
                self._refuse(failed)

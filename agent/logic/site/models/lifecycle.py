"""Fetches, loads and unloads the models that this site is to serve.

Crashes of the model worker are counted per model in the database. After ``CRASHES_MAX`` the model
is quarantined, so that it does not take the whole site down.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal

from agent.foundation.backoff import Backoff
from agent.foundation.database_write_requests import Delete, Put, Scalar
from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.events import ReadBlob
from agent.logic.serving.named.model_names import load_version
from agent.logic.site.code_permission import CodePermission
from agent.logic.site.site_events_and_effects import (
    AccuracyRequirement,
    LoadModel,
    LogMessage,
    Persist,
    SiteEffect,
    UnloadModel,
)
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import (
    BEING_FETCHED,
    BEING_LOADED,
    BEING_READ,
    WAITS_FOR_BASE,
    base_key,
    model_key,
)
from agent.wire.membership_records import Condition, Device

CRASHES_MAX = 3
RETRY = Backoff(first_s=0.5, max_s=30.0)

ADAPTER_FETCHES_MAX = 32
"""A base model may bring thousands of adapters, and to begin all their searches at once would take seconds."""
REASON_CHARS_MAX = 400
STUCK_AFTER = 4
"""Failed fetches, some seconds apart; by then a full disk has had time to be cleared."""
_REMEDY = "atoll model push FILE --name {0.name} --version {0.version} with the same file repairs it"
DAMAGED = f"its file on this site's disk is damaged; other sites are asked for it, and {_REMEDY} too"
BEYOND_REPAIR = f"its file on this site's disk is damaged and no other site can send it; {_REMEDY}"
_FAILED_TESTS = {"its accuracy on": Condition.ACCURACY, "golden question": Condition.GOLDEN}
"""Workers report a refusal only as text. This names the test in reports, and decides nothing."""

Stage = Literal["fetching", "held", "loading", "ready", "refused"]


@dataclass(slots=True)
class ModelState:
    """One model version to serve here, and how far it is."""

    version: ModelVersion
    stage: Stage = "fetching"
    reason: str = ""
    providers: tuple[str, ...] = ()
    device: Device = Device.UNKNOWN
    fallback: str = ""
    """Why it does not run on the GPU, or only in part."""
    context_tokens: int = 0
    """The context length of a language model; 0 if it is unknown."""
    metadata: str = ""
    service_us: int = 0
    token_times: tuple[int, int] = (0, 0)
    """Microseconds that a language model takes for a token of the prompt, and for one of the answer."""
    load_us: int = 0
    """See ``AdapterLoadTimes``."""
    failures: int = 0
    retry_at: float = 0.0
    unable: str = ""
    """What its deployment requires and this site lacks."""
    is_retried_soon: bool = False
    """Disk space became free during the fetch: if it fails, retry soon."""
    is_damaged: bool = False
    """The file on disk is damaged and must be fetched again; a worker may still have it loaded."""
    is_put_off: bool = False
    """It is not fetched yet, because traffic is expensive now."""
    is_failing: bool = False
    """It is loaded, but its recent requests have failed."""
    fails_check: bool = False
    """It is failing, and no request is due as its trial."""
    is_forbidden: bool = False
    """It is code that the operator has not allowed here."""
    judged: AccuracyRequirement | None = None
    """The accuracy that the version had to reach when it was last loaded."""
    is_measured: bool = False
    why_skipped: str = ""
    """Why that accuracy was not measured."""
    no_room: tuple[bytes, ...] | None = None
    """While it is loading: the ``ModelFailed.in_the_way`` with which it waits for GPUs."""
    is_behind_adapters: bool = False
    """While ``in_the_way`` has versions: whether they stay for their adapters (``version_switches``)."""
    is_parked: bool = False
    """It is not loaded, because another version needs its GPUs (``version_switches``)."""

    @property
    def lacks_room(self) -> bool:
        """Whether it waits for GPUs."""
        return self.stage == "loading" and self.no_room is not None

    @property
    def in_the_way(self) -> tuple[bytes, ...]:
        """The other versions that must be unloaded before it gets GPUs."""
        return self.no_room or () if self.lacks_room else ()

    @property
    def awaits_pushes(self) -> bool:
        """Whether it gets GPUs only after the adapters of another version have been pushed again, or removed."""
        return bool(self.in_the_way) and self.is_behind_adapters

    @property
    def tested(self) -> Condition:
        """The tests that it has passed when it was loaded; if it was refused, the one that it has failed."""
        if self.stage == "refused":
            return next((test for words, test in _FAILED_TESTS.items() if words in self.reason), Condition(0))
        passed = Condition(0)
        if self.stage == "ready" and self.version.golden:
            passed |= Condition.GOLDEN
        if self.stage == "ready" and self.is_measured:
            passed |= Condition.ACCURACY
        return passed

    @property
    def is_stuck(self) -> bool:
        """Whether fetching has failed for a while, so that others need not wait for this site."""
        return self.needs_fetch and self.failures >= STUCK_AFTER

    @property
    def is_delayed(self) -> bool:
        """Whether its load waits for something else, such as its server."""
        return self.stage == "loading" and self.reason != BEING_LOADED

    @property
    def is_at_worker(self) -> bool:
        """Whether a worker has loaded it, or was told to."""
        return self.stage in ("loading", "ready")

    @property
    def needs_fetch(self) -> bool:
        """Whether its file is being fetched, or will be."""
        return self.stage == "fetching" or (self.is_damaged and self.stage == "ready")


NO_REASONS: Mapping[bytes, str] = MappingProxyType({})


class SiteModels:
    """Keeps the loaded models equal to the wanted ones."""

    def __init__(
        self,
        is_held: Callable[[Digest], bool],
        fetch: Callable[[ModelVersion], None],
        crashes: dict[bytes, int],
        accuracy_required: Callable[[ModelVersion], AccuracyRequirement | None] = lambda _: None,
        permission: CodePermission | None = None,
        transfers: TransferHours = TransferHours(),  # noqa: B008 - immutable
    ) -> None:
        """``crashes``: by model key, from the database; ``accuracy_required``: the accuracy that a version must reach.

        ``permission``: what the operator allows of models that are code; None: none is known here.
        ``transfers``: when models may be fetched.
        """
        self._transfers = transfers
        self._asked_for: set[bytes] = set()
        """Models that the operator wants at once, whatever the hour."""
        self.needed_at_once: set[bytes] = set()
        """Models without which a restored site's streams are blind; they do not wait either."""
        self.permission = permission or CodePermission({}, lambda _: None)
        self._accuracy_required = accuracy_required
        self.find_accuracy_obstacle: Callable[[ModelVersion, AccuracyRequirement], str] = lambda _version, _judged: ""
        """Why this site's settings do not let it measure a version; empty if they do."""
        self.is_waiting_for_code: Callable[[bytes], bool] = lambda _key: False
        """See ``AwaitedCode.is_waiting``."""
        self._skipped: dict[str, tuple[str, AccuracyRequirement | None, str]] = {}
        """For each model, the last version whose measurement was skipped, the terms and why. It outlasts unloading."""
        self._is_held, self._fetch, self._crashes = is_held, fetch, crashes
        self._has_worker = False
        self.items: dict[bytes, ModelState] = {}
        self._lacking_files: list[ModelState] = []
        """The items that may need a fetch. ``wake_at`` follows every event, and must not look at all models."""

    def want(
        self, versions: Sequence[ModelVersion], now: float, unable: Mapping[bytes, str] = NO_REASONS
    ) -> list[SiteEffect]:
        """Serve exactly these versions; ``unable``: why some of them cannot be served here."""
        wanted = {model_key(v.name, v.version): v for v in versions}
        gone = [key for key in self.items if key not in wanted]
        gone.sort(key=lambda key: not self.items[key].version.kind.is_adapter)  # adapters go before their base
        effects: list[SiteEffect] = [UnloadModel(key) for key in gone if self.items.pop(key).is_at_worker]
        self._asked_for &= wanted.keys()
        for key, version in wanted.items():
            known = self.items.get(key)
            if known is not None and known.version.files == version.files:
                known.version = version
                continue
            if known is not None and known.is_at_worker:
                effects.append(UnloadModel(key))
            self.items[key] = ModelState(version)
        for key, item in self.items.items():
            if key in unable and item.unable != unable[key]:
                if item.is_at_worker:
                    effects.append(UnloadModel(key))
                item.stage, item.reason = "refused", unable[key]
            elif item.unable and key not in unable:
                item.stage, item.reason = "fetching", ""
                item.retry_at = 0.0  # a fetch may have failed meanwhile
            item.unable = unable.get(key, "")
            if item.is_put_off and key in self.needed_at_once:
                item.retry_at = now
        return [*effects, *self.advance(now)]

    def advance(self, now: float) -> list[SiteEffect]:
        """Move every model on as far as possible."""
        effects: list[SiteEffect] = []
        room = self._count_room_for_adapters()
        for key, item in self.items.items():
            is_queued = room <= 0 and item.reason == BEING_FETCHED and item.version.base
            if is_queued and not self._is_held(item.version.manifest):
                continue
            if item.stage == "held" and not self.is_complete(item.version):
                self._fetch_rest(item)
            if item.needs_fetch:
                if self.is_complete(item.version):
                    effects += self._end_fetch(key, item)
                elif now >= item.retry_at and not self._must_wait(key, item, now):
                    item.reason = item.reason or (DAMAGED.format(item.version) if item.is_damaged else BEING_FETCHED)
                    if room > 0 or not item.version.base:
                        room -= bool(item.version.base)
                        item.retry_at = NEVER
                        self._fetch(item.version)
        self._note_lacking_files()
        return [*effects, *self._load_held()]

    def _note_lacking_files(self) -> None:
        self._lacking_files = [item for item in self.items.values() if item.stage == "fetching" or item.is_damaged]

    def _end_fetch(self, key: bytes, item: ModelState) -> list[SiteEffect]:
        item.reason, item.is_damaged, item.failures = "", False, 0
        if item.stage == "ready":  # some workers may lack it, or have the damaged file open
            return [LoadModel(key, item.version, self._accuracy_required(item.version))]
        item.stage = "held"
        return [ReadBlob(item.version.manifest, is_start=True)] if item.version.kind.needs_approval else []

    def _count_room_for_adapters(self) -> int:
        """Return how many further adapters may be fetched now."""
        begun = (item for item in self.items.values() if item.retry_at == NEVER and item.version.base)
        return ADAPTER_FETCHES_MAX - sum(item.needs_fetch for item in begun)

    def _load_held(self) -> list[SiteEffect]:
        """An adapter follows as soon as its base is being loaded: some engines read adapters only at their start."""
        effects: list[SiteEffect] = []
        held = [(key, item) for key, item in self.items.items() if item.stage == "held" and not item.is_parked]
        for key, item in sorted(held, key=lambda entry: entry[1].version.kind.is_adapter):
            base = self.items.get(base_key(item.version))
            if item.version.kind.is_adapter and not (base is not None and base.is_at_worker):
                item.reason = WAITS_FOR_BASE
            else:
                effects += self._load(key, item)
        return effects

    def _fetch_rest(self, item: ModelState) -> None:
        """Fetch the rest of a model: a file that is gone, or the packages that its code turned out to need."""
        item.stage, item.retry_at = "fetching", 0.0
        if item.version.kind.needs_approval and self._is_held(item.version.manifest):
            item.reason = ""
        else:
            item.is_damaged = True

    def paused_for_s(self, key: bytes, now: float) -> float:
        """Seconds until a model may be fetched."""
        return 0.0 if key in self._asked_for or key in self.needed_at_once else self._transfers.closed_for_s(now)

    def _must_wait(self, key: bytes, item: ModelState, now: float) -> bool:
        """Whether to fetch a model only later, because traffic is expensive."""
        closed_s = self.paused_for_s(key, now)
        if not closed_s:
            if item.is_put_off:
                item.reason, item.is_put_off = "", False
            return False
        item.retry_at, item.is_put_off = now + closed_s, True
        now_by = f"atoll model load {item.version.name}:{item.version.version} fetches it now"
        item.reason = f"{self._transfers.why_waiting()}; {now_by}"
        return True

    def check_hours_again(self, now: float) -> None:
        """The site's time zone may have changed, and with it the time at which paused downloads go on."""
        for item in self.items.values():
            if item.is_put_off:
                item.retry_at = now + self._transfers.closed_for_s(now)

    def must_pause(self, digest: Digest, now: float) -> bool:
        """Whether the hours for transfers have ended, and no model with this file is wanted at once."""
        urgent = (self.items[key].version for key in self._asked_for | self.needed_at_once if key in self.items)
        return self._transfers.closed_for_s(now) > 0 and not any(digest in version.blobs for version in urgent)

    def _load(self, key: bytes, item: ModelState) -> list[SiteEffect]:
        """Have a model loaded whose files are here, or refuse it."""
        name = f"{item.version.name}:{item.version.version}"
        if self._crashes.get(key, 0) >= CRASHES_MAX:
            item.stage = "refused"
            item.reason = (
                f"quarantined: it crashed the model worker {CRASHES_MAX} times; push a "
                "repaired version under a new version name, or try this one again with "
                f"atoll model release {name}"
            )
            return []
        if item.version.kind.needs_approval:  # it has processes of its own
            refusal = self.permission.refusal_of_model(item.version)
            fault = self.permission.fault(item.version.manifest)
            item.is_forbidden = bool(refusal)
            if refusal or fault:
                item.stage, item.reason = "refused", refusal or fault or ""
                return [LogMessage(f"model {name} is not served here: {item.reason}")]
            if fault is None:
                item.reason = BEING_READ
                return []
        elif not self._has_worker:
            return []
        item.stage, item.reason = "loading", BEING_LOADED
        item.judged = self._accuracy_required(item.version)
        item.is_measured = False
        item.why_skipped = ""
        item.load_us = 0
        item.no_room = None
        return [LoadModel(key, item.version, item.judged)]

    def park(self, keys: Collection[bytes], reason: str) -> list[SiteEffect]:
        """Unload versions after their last answers, and keep them from being loaded; their adapters wait too."""
        adapters = [key for key, item in self.items.items() if item.is_at_worker and base_key(item.version) in keys]
        for key in adapters:
            self.items[key].stage, self.items[key].reason = "held", WAITS_FOR_BASE
        for key in keys:
            item = self.items[key]
            item.stage, item.reason, item.is_parked = "held", reason, True
        return [UnloadModel(key, may_finish=True) for key in (*adapters, *keys)]

    def unpark(self, keys: Iterable[bytes]) -> None:
        """Let the next ``advance`` load those of these versions that are parked."""
        for key in keys:
            self.items[key].is_parked = False

    def note_load_times(self, by_adapter: Mapping[bytes, int]) -> None:
        """See ``AdapterLoadTimes``."""
        for key, load_us in by_adapter.items():
            if (item := self.items.get(key)) is not None:
                item.load_us = load_us

    def note_accuracy(self, key: bytes, why_skipped: str) -> None:
        """See ``AccuracyChecked``."""
        if (item := self.items.get(key)) is None:
            return
        item.is_measured = not why_skipped
        item.why_skipped = why_skipped[:REASON_CHARS_MAX]
        if why_skipped:
            self._skipped[item.version.name] = item.version.version, item.judged, item.why_skipped

    def forget_skipped(self) -> None:
        """The settings have changed, so a measurement may be possible now."""
        self._skipped.clear()

    def why_no_accuracy(self, version: ModelVersion) -> str:
        """Why this site cannot measure the accuracy that a version must reach; empty if it can, or need not."""
        if (judged := self._accuracy_required(version)) is None:
            return ""
        skipped = self._skipped.get(version.name)
        if skipped is not None and skipped[:2] == (version.version, judged):
            return skipped[2]
        return self.find_accuracy_obstacle(version, judged)

    def measure_again(self, keys: Collection[bytes], now: float) -> list[SiteEffect]:
        """Reload the versions that were loaded before their accuracy was asked for, or before it could be measured."""
        effects: list[SiteEffect] = []
        is_any = False
        for key in keys:
            item = self.items.get(key)
            if item is None or not (item.is_at_worker or (item.stage == "refused" and item.judged)):
                continue
            wanted, before = self._accuracy_required(item.version), item.judged
            if wanted is None or item.unable or self.why_no_accuracy(item.version):
                continue
            if before is not None and wanted.attempt in (0, before.attempt) and not item.why_skipped:
                continue
            effects += [UnloadModel(key)] if item.is_at_worker else []
            item.why_skipped = ""
            item.stage, item.judged, is_any = "held", wanted, True
        return [*effects, *self.advance(now)] if is_any else []

    def is_adapter(self, key: bytes) -> bool:
        """Whether a model to serve here is an adapter."""
        return key in self.items and self.items[key].version.kind.is_adapter

    def can_answer(self, name: str, version: str) -> bool:
        """Whether a version is ready, and does not wait for its job's code to start, here or at any site."""
        if self.is_waiting_for_code(model_key(name, version)):
            return False
        item, code = (self.items.get(model_key(name, variant)) for variant in (version, load_version(version)))
        is_starting = code is not None and code.version.kind.is_attached and code.stage not in ("ready", "refused")
        return item is not None and item.stage == "ready" and not is_starting

    def is_refused(self, version: ModelVersion) -> bool:
        """Whether this site could serve the version, but it is broken or its code may not run."""
        key = model_key(version.name, version.version)
        item = self.items.get(key)
        return (
            bool(self.permission.refusal_of_model(version))
            or self._crashes.get(key, 0) >= CRASHES_MAX
            or (item is not None and item.stage == "refused" and not item.unable)
        )

    def has_code(self, digest: Digest) -> bool:
        """Whether a model to serve here is this code."""
        return any(
            state.version.kind.needs_approval and state.version.manifest == digest for state in self.items.values()
        )

    def code_decided(self, digest: Digest, now: float) -> list[SiteEffect]:
        """The operator has approved or revoked code, or this site has read it: load or unload its models."""
        effects: list[SiteEffect] = []
        for key, item in self.items.items():
            if self._is_measured_without_approval(item):
                effects.append(UnloadModel(key, is_at_once=True))
                item.stage = "held"
            if not item.version.kind.needs_approval or item.version.manifest != digest:
                continue
            is_refused = bool(self.permission.refusal_of_model(item.version))
            if is_refused and item.is_at_worker:
                effects.append(UnloadModel(key, is_at_once=True))
                item.stage = "held"
            elif item.is_forbidden and not is_refused:
                item.stage, item.reason = "held", ""
        return [*effects, *self.advance(now)]

    def _is_measured_without_approval(self, item: ModelState) -> bool:
        """Whether held-out rows may be going to code that has lost its approval.

        The site may still be allowed to serve the model.
        """
        if item.stage != "loading" or item.judged is None or not item.judged.is_approved:
            return False
        wanted = self._accuracy_required(item.version)
        return wanted is not None and not wanted.is_approved

    def is_complete(self, version: ModelVersion) -> bool:
        """Whether all files that the version needs are here."""
        return all(map(self._is_held, self.needed(version)))

    def needed(self, version: ModelVersion) -> tuple[Digest, ...]:
        """The files that this site needs; the packages of a code model are left out if they are installed here."""
        if version.kind.needs_approval and not self.permission.needs_wheels(version.manifest):
            return tuple(digest for digest in version.blobs if digest != version.weights)
        return version.blobs

    def fetch_failed(self, digest: Digest, reason: str, now: float) -> bool:
        """Retry later, when another site may have it; returns whether others should be told."""
        is_news = False
        for key, item in self.items.items():
            if digest in item.version.blobs and item.needs_fetch and not self._must_wait(key, item, now):
                what = BEYOND_REPAIR.format(item.version) if item.is_damaged else "cannot be fetched"
                item.reason = f"{what}: {reason}"[:REASON_CHARS_MAX]
                if item.retry_at != NEVER:
                    continue  # another file of the model, or another model with this file, was first
                item.failures += 1
                pause_s = RETRY.pause_s(item.failures)
                item.retry_at = now + (RETRY.first_s if item.is_retried_soon else pause_s)
                item.is_retried_soon = False
                is_news = is_news or item.failures == STUCK_AFTER
        return is_news

    def damaged(self, digest: Digest) -> bool:
        """The file on disk is damaged; returns whether a model needs it fetched again.

        Loaded models were checked when they were loaded, and continue to run.
        """
        found = [item for item in self.items.values() if digest in item.version.blobs]
        for item in found:
            item.is_damaged, item.retry_at = True, 0.0
            if item.stage != "ready" and not item.unable:  # the damage may have caused a refusal
                item.stage = "fetching"
            item.reason = DAMAGED.format(item.version) if item.needs_fetch else item.reason
        self._note_lacking_files()
        return self.is_fetching(digest)

    def is_fetching(self, digest: Digest) -> bool:
        """Whether a model is waiting for this blob."""
        return any(digest in item.version.blobs and item.needs_fetch for item in self.items.values())

    def retry_soon(self, now: float) -> None:
        """Disk space became free: retry failed fetches soon."""
        for item in self.items.values():
            if item.needs_fetch and item.retry_at == NEVER:
                item.is_retried_soon = True
            elif item.needs_fetch:
                item.retry_at = min(item.retry_at, now + RETRY.first_s)

    def ready(self, key: bytes, providers: tuple[str, ...], metadata: str, service_us: int) -> list[SiteEffect]:
        """A worker has loaded it."""
        item = self.items.get(key)
        if item is None:
            return [UnloadModel(key)]
        if item.is_parked:
            return []
        if item.stage == "fetching" and not item.is_damaged:
            return []  # it has loaded other content, which has meanwhile lost this name
        item.stage, item.reason = "ready", item.reason if item.is_damaged else ""
        item.providers, item.metadata, item.service_us = providers, metadata, service_us
        version = item.version
        return [LogMessage(f"model {version.name}:{version.version} is ready on {providers[0]}")]

    def delayed(self, key: bytes, reason: str, metadata: str = "", no_room: tuple[bytes, ...] | None = None) -> None:
        """A model has to wait for another one that its code calls, for the server that has it, or for GPUs."""
        item = self.items.get(key)
        if item is not None and item.is_at_worker:
            item.stage, item.reason = "loading", reason[:REASON_CHARS_MAX]
            item.metadata = metadata or item.metadata
            item.no_room = no_room

    def failed(self, key: bytes, reason: str, *, is_crash: bool) -> list[SiteEffect]:
        """A worker refused it, or crashed while it loaded or ran it.

        After a crash other workers may still have it; ``worker_down`` says which models are lost.
        """
        item = self.items.get(key)
        if item is None:
            return []
        effects: list[SiteEffect] = []
        name = f"{item.version.name}:{item.version.version}"
        reason = reason[:REASON_CHARS_MAX]
        if is_crash:
            self._crashes[key] = self._crashes.get(key, 0) + 1
            row: dict[str, Scalar] = {"key": key, "crashes": self._crashes[key], "reason": reason}
            effects.append(Persist((Put("models", row),)))
            if self._crashes[key] >= CRASHES_MAX and item.is_at_worker:
                item.stage = "held"
                effects.append(UnloadModel(key))
        else:
            item.stage, item.reason = "refused", reason
        effects.append(LogMessage(f"model {name}: {reason}", is_warning=True))
        return effects

    def release(self, key: bytes, now: float) -> list[SiteEffect]:
        """Try a refused or quarantined model again, and reset its crash count."""
        item = self.items.get(key)
        if item is None:
            return []
        effects: list[SiteEffect] = []
        if self._crashes.pop(key, 0):
            effects.append(Persist((Delete("models", (key,)),)))
        if item.stage == "refused" and not item.unable:
            item.stage, item.reason = "held", "released by the operator"
        return [*effects, *self.advance(now)]

    def retry(self, key: bytes) -> None:
        """Let the next ``want`` or ``advance`` fetch or load it at once; a quarantine stays."""
        self._asked_for.add(key)
        item = self.items.get(key)
        if item is None:
            return
        if item.stage == "refused" and not item.unable:
            item.stage = "held"
        elif item.stage == "fetching" and item.retry_at != NEVER:
            item.retry_at = 0.0

    def worker_up(self, now: float) -> list[SiteEffect]:
        """A worker is ready: load all models."""
        self._has_worker = True
        return self.advance(now)

    def worker_down(self, reason: str, lost: Collection[bytes], now: float, *, is_any_up: bool) -> list[SiteEffect]:
        """A worker is gone, and with it the models in ``lost``; another worker, if any, loads them."""
        self._has_worker = is_any_up
        for key in lost:
            item = self.items.get(key)
            if item is not None and item.is_at_worker:
                item.stage, item.reason = "held", reason
        return self.advance(now)

    def wake_at(self) -> float:
        """When the next fetch is due."""
        waiting = [item for item in self._lacking_files if item.needs_fetch]
        if len(waiting) > ADAPTER_FETCHES_MAX and self._count_room_for_adapters() <= 0:
            waiting = [item for item in waiting if not item.version.base]
        return min((item.retry_at for item in waiting), default=NEVER)

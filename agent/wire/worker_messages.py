"""Messages between control process and model workers, sent over inherited socket pairs with file descriptors.

Both ends always have the same version, so these may change freely. They are kept apart from the gateway's, because
defining a message takes time, and a worker should start quickly.
"""

from typing import Annotated, Literal, final

from agent.foundation.frozen_struct import Struct
from agent.wire.limits import ADAPTERS_MAX, GOLDEN_CHARS_MAX, UPSTREAM_SERVERS_MAX
from agent.wire.membership_records import Counter, Device, Identifier, Name
from agent.wire.messagepack_codec import AtMost, Length, Tagged
from agent.wire.worker_settings import CodeSettings, EngineSettings, LanguageSettings, OnnxSettings, UpstreamSettings

Text = Annotated[str, AtMost(1000)]
ModelKey = Annotated[bytes, Length(8)]

EXIT_GPU_FAULT = 71
"""Exit status of a worker whose CUDA context is broken."""
MEMORY_RETURN_S = 1.0
"""The time that workers get to answer ``ReturnGpuMemory``."""

DriverStep = Literal["", "driver", "context"]
"""The step at which a GPU has failed to start, if it may succeed later: the driver's start, or a context on the GPU."""


class GpuReading(Struct):
    """The memory of a worker's GPU, which other processes use too; zeros if it is unknown."""

    free_bytes: Counter = 0
    total_bytes: Counter = 0
    shortages: Counter = 0
    """Runs of this worker that have failed for lack of that memory."""
    waits: Counter = 0
    """Runs of this worker that have waited for other workers to return memory."""
    can_return: bool = False
    """Whether its runs hold or have left memory that ``ReturnGpuMemory`` would free."""
    added_bytes: Counter = 0
    """What its model has taken for good since it was loaded."""
    awaits: DriverStep = ""


# --- both ways; also between control process and gateway -----------------------------------------
class LivenessCheck(Struct):
    """Answer with ``Pong``; a process that does not is checked, and restarted if it hangs."""


class Pong(Struct):
    """Answers ``LivenessCheck``. A worker also sends it whenever ``gpu`` has changed."""

    text_bytes: Counter = 0
    """Memory of the texts that a language model works on or remembers."""
    gpu: GpuReading | None = None


# --- control -> model worker ---------------------------------------------------------------------
class AttachGateway(Struct):
    """Connects the worker to a gateway. Descriptors: [doorbell socket, shared memory]; they replace former ones.

    A worker that runs the code of a model gets two more, for the code's calls of other models.
    """

    slots: int
    slot_bytes: int


class LoadModel(Struct):
    """Load the file in the descriptor; answer with ModelLoaded or ModelRefused."""

    key: ModelKey
    name: Name
    version: Name
    site: Name
    """This site's name, sent as ``served_by`` in answers."""
    digest: Identifier
    """The file's name as a blob, checked before loading."""
    providers: tuple[Name, ...]
    """Execution providers in order of preference."""
    golden: Annotated[str, AtMost(GOLDEN_CHARS_MAX)] = ""
    """See ``catalog_documents.ModelVersion``."""
    accuracy_min: float = 0.0
    """Required accuracy; if set, the last two descriptors hold images and labels to measure it."""
    weights_digest: Annotated[bytes, AtMost(32)] = b""
    """The same for the file with the weights; if set, it is the second descriptor. Further files follow it."""
    packages: Annotated[str, AtMost(4096)] = ""
    """Folder with packages that the model's code brings; empty: none."""
    may_fuse: bool = False
    """See ``catalog_documents.ModelVersion``."""
    hides_accuracy: bool = False
    """The hold-out has a privacy floor, so a refusal does not name the accuracy."""
    is_adapter: bool = False
    """It is an adapter of the worker's model, and is answered with ``AdapterLoaded`` or ``ModelRefused``."""


class UnloadModel(Struct):
    """Unload the model after its running requests have ended."""

    key: ModelKey


class ReturnGpuMemory(Struct):
    """Free the GPU's memory that runs have left, also that of busy models."""


class ReleaseRequests(Struct):
    """While the engine starts again, fail the requests for these models instead of holding them."""

    keys: Annotated[tuple[ModelKey, ...], AtMost(1 + ADAPTERS_MAX)]
    reason: Text


# --- model worker -> control ---------------------------------------------------------------------
class WorkerReady(Struct):
    """The sandbox is active and the worker waits for models."""

    runtime: Text
    """For display, such as ``onnxruntime 1.31.1``."""
    sandbox: Text
    """For display, such as ``landlock 7, seccomp``, or why there is none."""


@final
class ModelLoaded(Struct):
    """The model is loaded and warmed up; ``providers`` are those that the session really uses."""

    key: ModelKey
    providers: tuple[Name, ...]
    metadata: Annotated[str, AtMost(65_536)]
    service_us: Counter
    passed_over: Annotated[tuple[Text, ...], AtMost(8)] = ()
    """Why preferred providers are not used, one reason each."""
    alone: Text = ""
    """Why requests cannot be batched; empty if they can."""
    requests: Counter = 1
    """Requests that the process of a language model answers at once."""
    may_fuse: bool = False
    """See ``catalog_documents.ModelVersion``; only a trial finds it out."""
    device: Device = Device.UNKNOWN
    """Set by workers whose ``providers`` do not tell it."""
    server_group: Text = ""
    """Equal for those models of an upstream that the same servers have. They share ``requests``, which may change."""
    servers_down: Annotated[
        tuple[tuple[Text, Text], ...], AtMost((1 + UPSTREAM_SERVERS_MAX) * UPSTREAM_SERVERS_MAX)
    ] = ()
    """Each server of the upstream that is down, and why."""
    gpu_bytes: Counter = 0
    """What the model holds of the GPU's memory; by default, how much the free memory has fallen during the load."""
    is_cramped: bool = False
    """It has less context or fewer layers on the GPU than it would get if it were loaded with more room."""
    context_tokens: Counter = 0
    """The most tokens that a language model takes here, prompt and answer together; 0 if it is unknown."""


class ModelRefused(Struct):
    """The model cannot be loaded."""

    key: ModelKey
    reason: Text
    needs_own_process: bool = False
    """Whether it can be loaded by a worker that has no other models."""
    is_temporary: bool = False
    """Whether it may load later: another model that its code calls, or the server that has it, does not answer now."""


class ModelUnreadable(Struct):
    """The file of a loaded model has changed on disk."""

    key: ModelKey


class EngineStarts(Struct):
    """The worker's engine is loading the model; ``ModelLoaded`` or ``ModelRefused`` follows."""

    progress: Text
    is_after_end: bool = False
    """The engine has just ended. The worker holds its requests until it is back, or until ``ReleaseRequests``."""


class EngineCapacity(Struct):
    """How many requests the worker's engine can run now; at most ``ModelLoaded.requests``."""

    requests: Counter


class AdapterLoaded(Struct):
    """The engine has loaded an adapter for the first time."""

    key: ModelKey


class AdapterInMemory(Struct):
    """An adapter has left the engine's memory, or has come back."""

    key: ModelKey
    load_us: Counter
    """How long its next request waits for it; 0: it is in memory."""


TO_WORKER = Tagged(
    {
        1: AttachGateway,
        2: LoadModel,
        3: UnloadModel,
        4: LivenessCheck,
        5: OnnxSettings,
        6: CodeSettings,
        7: LanguageSettings,
        8: UpstreamSettings,
        9: EngineSettings,
        10: ReturnGpuMemory,
        11: ReleaseRequests,
    }
)
FROM_WORKER = Tagged(
    {
        1: WorkerReady,
        2: ModelLoaded,
        3: ModelRefused,
        4: Pong,
        5: ModelUnreadable,
        6: EngineStarts,
        7: EngineCapacity,
        8: AdapterLoaded,
        9: AdapterInMemory,
    }
)

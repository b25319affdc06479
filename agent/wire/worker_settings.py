"""The first message to a worker; ``ModelKind.settings`` says which one it gets.

It is all that a worker reads before its sandbox closes, so it comes from the operator's settings alone, never from a
model. Each kind gets only its own, because the code of a model can read the memory of its process. ``live_settings``
says what happens if it is sent again.
"""

from agent.foundation.frozen_struct import Struct
from agent.wire.engines import LLAMA_SERVER
from agent.wire.live_settings import live

LINK_REQUESTS = 64
"""Slots of each connection between the gateway and the worker of an upstream model."""
UPSTREAM_REQUESTS_MAX = 4096
"""Requests of one upstream model at once: as many as the gateway has connections on a port."""
LLAMA_REQUESTS_MAX = 64
"""Of llama-server at once. Each has a connection to the gateway, which takes six open files there."""
REQUESTS_MAX = 8
"""Requests that a language model answers at once, if their texts are short enough for the memory.

Each additional request makes the others a little slower.
"""
CPU_SLOTS_MIN, GPU_SLOTS_MIN = 16, 64
"""Requests that a worker of ONNX models holds by default. Those of a GPU fill its largest batch."""
SESSIONS_PART = 0.4
"""Default share of the machine's memory for all sessions together."""
GPU_START_S_MAX = 240.0
"""Time to open a GPU: gigabytes of libraries may come from a cold SD card, first for a rehearsal."""


class DeviceSettings(Struct):
    """How a worker opens its GPU."""

    providers: tuple[str, ...] = ()
    """The execution providers to start before the sandbox closes."""
    paths: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    """Further files to read and devices to use, as ``hardware.sandbox_paths`` and ``hardware.sandbox_devices``."""
    is_required: bool = False
    """Whether it refuses work instead of falling back to the CPU."""
    provider_options: str = "{}"
    """``hardware.provider_options``, as JSON."""


EVERY_MODEL = "*"
TENSORRT_SHAPES = ("trt_profile_min_shapes", "trt_profile_opt_shapes", "trt_profile_max_shapes")
NO_DEVICE = DeviceSettings()
GPU_REQUIRED = "it cannot use the GPU, which hardware.require_gpu demands"


class OnnxSettings(Struct):
    """For a worker that runs ONNX models."""

    threads: int = 1
    """Runs at once."""
    threads_per_run: int = 1
    quiet_threads: int = 1
    """Threads of a long run while the site is quiet; above 1, such models get a second session."""
    workers: int = 1
    """Number of workers that share ``sessions_bytes``."""
    sessions_bytes: int = live(default=0)
    """Memory of all loaded models, checked whenever one is loaded; 0: a share of the machine's."""
    memory_bytes: int = 0
    """Of the process; 0: unbounded."""
    gpu_memory_bytes: int = 0
    """Of one model; 0: unbounded."""
    fuse_operators: bool | None = None
    """None: as each model's ``may_fuse`` says."""
    compares_fusion: bool = False
    """Whether it finds out ``may_fuse`` of the models that it loads."""
    batch_rows_max: int = 64
    batch_delay_s: float = 0.0
    batch_preferred: tuple[int, ...] = ()
    batch_models: tuple[str, ...] = live(default=())
    """Models that are batched in any case."""
    engines: str = ""
    """Folder that keeps TensorRT's engines; empty: none."""
    has_extensions: bool = False
    """Whether it runs models that may end the process."""
    device: DeviceSettings = NO_DEVICE


class CodeSettings(Struct):
    """For a worker that runs the code of a model."""

    memory_bytes: int = 0
    """0: unbounded."""
    log_bytes: int = 0
    """Of its output; 0: unbounded."""
    packages: str = ""
    """Folder of the packages that code brings; empty: none."""
    folder: str = ""
    """For the code's files; empty: the temporary folder."""
    threads: int = 1
    """Of each pool that a library starts."""


class LanguageSettings(Struct):
    """For the worker of a language model."""

    cache_bytes: int
    """Memory for all texts."""
    threads: int = 0
    """Of one run, if the cores are idle; 0: one for each core."""
    requests: int = REQUESTS_MAX
    memory_bytes: int = 0
    """Of the process; 0: unbounded."""
    gpu_memory_bytes: int = 0
    """Of the model; 0: unbounded."""
    device: DeviceSettings = NO_DEVICE
    answer_bytes_max: int = 0
    """The largest answer that the gateway passes on; 0: whatever fits into a slot."""
    gpu_cache_bytes: int = 0
    """Limit of ``cache_bytes`` on a GPU with memory of its own; 0: only the GPU's size limits it."""


class ServerTimeouts(Struct):
    """As ``TimeoutsSection`` of the configuration."""

    first_token_s: float = 90.0
    prompt_tokens_per_s: float = 20.0
    between_tokens_s: float = 60.0
    whole_answer_s: float = 900.0


DEFAULT_TIMEOUTS = ServerTimeouts()


class UpstreamSettings(Struct):
    """For the worker of an upstream model. It says where the API key is, and never holds the key."""

    url: str = live()
    key_file: str = live(default="")
    is_public: bool = live(default=False)
    key_variable: str = ""
    """The process has this variable in its environment."""
    requests: int = 1
    """Passed on to each server at once."""
    more_urls: tuple[str, ...] = live(default=())
    timeouts: ServerTimeouts = live(default=DEFAULT_TIMEOUTS)
    allows_plain_http: bool = live(default=False)
    is_cache_shared: bool = live(default=False)
    owners_folder: str = ""
    """Where the worker records which application uses a model's prompt cache."""


class EngineSettings(Struct):
    """For the worker of a model that an engine serves."""

    program: str = ""
    """Path of the engine; empty: this site has none."""
    cache_bytes: int = 0
    """Memory for all texts, if the engine does not size that by its GPUs."""
    threads: int = 1
    requests: int = 1
    """The most that it gets at once."""
    options: tuple[str, ...] = ()
    """The operator's arguments for the program."""
    memory_bytes: int = 0
    """Private memory of the server; 0: unbounded."""
    device: DeviceSettings = NO_DEVICE
    is_shared: bool = False
    """Whether the site knows several applications, which spares the server a restart when the second one comes."""
    timeouts: ServerTimeouts = DEFAULT_TIMEOUTS
    engine: str = LLAMA_SERVER.name
    gpus: tuple[str, ...] = ()
    """For a Hugging Face folder: the GPUs of this copy, or in a ``WorkerPlan`` all that the engine may use."""
    gpu_share: float = 0.0
    """The share of each one's memory that this copy takes."""
    adapters: int = 0
    """How many adapters an engine keeps loaded that loads them on demand."""
    adapters_in_batch: int = 8
    """Each takes memory of the GPU for the highest rank. The other loaded ones wait in main memory."""
    adapter_rank_max: int = 64
    cache_folder: str = ""
    """Keeps the kernels that the engine compiles for this model."""
    work_folder: str = ""
    """For the unpacked files of the model and its adapters; empty: the temporary folder."""
    variables: tuple[str, ...] = ()
    """The operator's environment variables for the program, as ``NAME=VALUE``."""


WorkerSettings = OnnxSettings | CodeSettings | LanguageSettings | UpstreamSettings | EngineSettings

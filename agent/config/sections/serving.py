"""Inference at a site, and the servers to which it passes requests on."""

import shutil
from pathlib import Path
from typing import Annotated, Literal

from agent.config.field_validators import (
    IS_ASSIGNMENT,
    IS_MODEL_OR_STAR,
    IS_MODEL_WITH_GPUS,
    IS_SERVER_NAME,
    IS_VARIABLE,
    absolute_path,
    application_weight,
    program_name,
    server_url,
)
from agent.config.sections.pasted_secrets import key_in_options, token_in_url, token_in_urls
from agent.config.sections.strictness import allows_fewer, allows_less_code
from agent.drivers.system.platforms import usable_processors
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, REQUIRED, AtLeast, section, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.logic.serving.fair_queue import APPLICATIONS_MAX
from agent.logic.serving.model_worker_assignment import WORKERS_MAX
from agent.wire.limits import ADAPTERS_MAX, UPSTREAM_SERVERS_MAX
from agent.wire.worker_settings import DEFAULT_TIMEOUTS, LLAMA_REQUESTS_MAX, UPSTREAM_REQUESTS_MAX, ServerTimeouts

RUN_THREADS_MAX = 64
"""Threads of one run of a model: its operators are too small to divide among more."""
PROCESSES_MAX = 8
"""Most processes of one model, if the operator sets no number."""
TIMEOUT_S_MAX = 86_400
"""A day, which is as good as no limit."""
PROMPT_RATE_MAX = 1_000_000
"""Tokens a second; more than any server reads."""
UPSTREAMS_MAX = 32
"""More servers than run beside one site."""


class ModelCodeSection(Struct):
    """Models that are Python code, and the limits of their processes."""

    allowed: Literal["none", "approved", "signers"] = setting(
        "approved", DELEGATED, is_live=True, stricter=allows_less_code, harmless=("none",)
    )
    """Which code may run as a model at this site. `none`: no code. `approved`: code that the operator has approved
    (`atoll code approve`). `signers`: the code of every model that an admin has published, but not a publisher's."""

    processes: Annotated[int, Between(0, 64)] = setting(0, ANY_ADMIN)
    """Processes of each such model; each handles one request at a time. One in eight of them is kept free for other
    applications, and one of fewer if others are expected; see docs/operate/applications.md. 0: the number of cores plus
    one, at most 8."""

    memory_mib: Annotated[int, AtLeast(100, high=1 << 24)] = setting(1000, ANY_ADMIN)
    """Private memory of each process, MiB. On more than two cores, the site adds 8 MiB for the stack of each thread in
    the libraries' pools."""

    log_mib: Annotated[int, Between(5, 1024)] = setting(10, ANY_ADMIN)
    """Size of a model's log, MiB; only the end is kept. See `atoll model logs`."""

    def count_processes(self) -> int:
        """Return ``processes``, or its default on this machine."""
        return self.processes or min(PROCESSES_MAX, usable_processors() + 1)


class TimeoutsSection(Struct):
    """When a model server is taken to hang. Its request then fails, or goes to another server if it has had no token.

    Time counts only while the server writes no token for any request of the model.
    """

    first_token_s: Annotated[float, Between(1, TIMEOUT_S_MAX)] = setting(DEFAULT_TIMEOUTS.first_token_s, DELEGATED)
    """Longest wait for the first token, besides the time for the prompt. Reasoning and tool calls count as tokens. A
    server that has been idle gets three times as long, to load the model."""

    prompt_tokens_per_s: Annotated[float, Between(0.1, PROMPT_RATE_MAX)] = setting(
        DEFAULT_TIMEOUTS.prompt_tokens_per_s, DELEGATED
    )
    """Slowest rate at which the server reads a prompt. The default suits a CPU; for a GPU, 500 finds a hang sooner."""

    between_tokens_s: Annotated[float, Between(1, TIMEOUT_S_MAX)] = setting(
        DEFAULT_TIMEOUTS.between_tokens_s, DELEGATED
    )
    """Longest wait for each further token. A request with tools or reasoning options gets up to 240 s more, because
    servers may hold those tokens back."""

    whole_answer_s: Annotated[float, Between(1, TIMEOUT_S_MAX)] = setting(DEFAULT_TIMEOUTS.whole_answer_s, DELEGATED)
    """Further time for an answer that is not streamed, but at most 1 s for each of its `max_tokens`."""

    def for_worker(self) -> ServerTimeouts:
        """Return them as the worker gets them."""
        return ServerTimeouts(self.first_token_s, self.prompt_tokens_per_s, self.between_tokens_s, self.whole_answer_s)


class LlamaServerSection(Struct):
    """llama.cpp's server, with which this site serves GGUF files as they are. See docs/publish/gguf.md."""

    program: Annotated[str, program_name] = setting("llama-server", FILE_ONLY)
    """The program: a name on PATH, or an absolute path. The agent looks for it when it starts. If it is missing, or
    this is "", the site forwards requests for such models."""

    requests: Annotated[int, Between(1, LLAMA_REQUESTS_MAX)] = setting(4, ANY_ADMIN)
    """Concurrent requests that each model serves."""

    options: Annotated[tuple[str, ...], LengthLimit(64)] = setting((), DELEGATED, holds_secret=key_in_options)
    """Further arguments for every model's server: `["--ctx-size", "65536"]`. They override the agent's choices. If they
    choose GPUs, as `--tensor-split` does, the server sees all that the model may use."""

    timeouts: TimeoutsSection = section(TimeoutsSection)

    def find_program(self) -> str:
        """Return the program's own path, without links; empty if it is not installed."""
        return _find_program(self.program)


class EngineSection(Struct):
    """An installed engine that this site starts for models: `vllm`, `sglang` or `transformers`.

    See docs/publish/engines.md.
    """

    program: Annotated[str, program_name] = setting(REQUIRED, FILE_ONLY, example="/opt/vllm/bin/vllm")
    """The engine's command in its Python environment: a name on PATH, or an absolute path. Required."""

    gpus: Annotated[tuple[str, ...], LengthLimit(64)] = setting((), DELEGATED)
    """The GPUs that its models may use, as `atoll status` names them: `["0", "1"]`. Empty: all of the site."""

    requests: Annotated[int, Between(1, UPSTREAM_REQUESTS_MAX)] = setting(256, DELEGATED)
    """The most concurrent requests of a model. The engine gets fewer while it reports that requests wait."""

    adapters: Annotated[int, Between(0, ADAPTERS_MAX)] = setting(32, DELEGATED)
    """LoRA adapters that each model keeps loaded; others are loaded when a request needs them. 0: the site serves no
    adapters with this engine, which saves memory of the GPU."""

    adapter_rank_max: Annotated[int, Between(1, 512)] = setting(64, DELEGATED)
    """Highest rank of an adapter. The engine reserves memory of the GPU for it."""

    options: Annotated[tuple[str, ...], LengthLimit(64)] = setting((), FILE_ONLY, holds_secret=key_in_options)
    """Further arguments for every model's engine: `["--enforce-eager"]`. They override the publisher's options."""

    variables: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_ASSIGNMENT)] = setting((), FILE_ONLY)
    """Environment variables of the engine: `["NCCL_P2P_DISABLE=1"]`."""

    timeouts: TimeoutsSection = section(TimeoutsSection)

    def find_program(self) -> str:
        """Return the program's own path, without links; empty if it is not installed."""
        return _find_program(self.program)


def _find_program(program: str) -> str:
    found = program and shutil.which(program)
    return str(Path(found).resolve()) if found else ""


class ServingSection(Struct):
    """Inference at this site."""

    request_bytes_max: Annotated[int, Between(64 << 10, 256 << 20)] = setting(16 << 20, ANY_ADMIN)
    """Largest request and response body, bytes."""

    slots: Annotated[int, Between(0, 256)] = setting(0, ANY_ADMIN)
    """How many requests the model workers hold at the same time. Each reserves request_bytes_max of shared memory, but
    uses only as much as it needs. 0: by the cores and GPUs, at least 16; see docs/operate/sizing.md."""

    threads: Annotated[int, Between(0, 512)] = setting(0, ANY_ADMIN)
    """Number of threads that run models at the same time, and most threads of a language model. 0: as the hardware
    profile says."""

    threads_per_run: Annotated[int, Between(0, RUN_THREADS_MAX)] = setting(0, ANY_ADMIN)
    """Cores that every run of an ONNX model uses, whatever the load. 0: a long run at a quiet site uses the idle cores,
    and every other run one; with `threads` or `worker_memory_bytes`, all use one."""

    fuse_operators: bool | None = setting(None, ANY_ADMIN, example=False)
    """Fuse operators of all models that run on the CPU (true), or of none (false). Many image models then take a third
    less time. If not set: of those whose push has shown that their predictions change only by rounding."""

    workers: Annotated[int, Between(0, WORKERS_MAX)] = setting(0, ANY_ADMIN)
    """Model worker processes. With several, a request whose worker dies is run again by another. They divide slots,
    threads and memory among them; each takes 80 MiB without a model. 0: one for each GPU in use, or one for every four
    threads."""

    model_gpus: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_MODEL_WITH_GPUS)] = setting((), ANY_ADMIN)
    """The only GPUs that a model may use, as `atoll status` names them: `["chat=0,1", "ocr=2"]`. Other models may use
    any GPU. Several entries for one model add up."""

    copies_kept_s: Annotated[float, Between(1.0, 86_400.0)] = setting(300.0, ANY_ADMIN)
    """How long a model keeps the further replicas that it got while it was busy, seconds."""

    server_name: Annotated[str, IS_SERVER_NAME] = setting("atoll", ANY_ADMIN, is_live=True)
    """The server name that `GET /v2` reports. Some clients written for Triton insist on `triton`."""

    refuse_changed_tensors: bool = setting(True, ANY_ADMIN, is_live=True)
    """Has no effect: tensors whose meaning has changed are always refused until `atoll model confirm`. Keep
    it while a site with these settings runs 0.6 or may go back to it."""

    batch_rows_max: Annotated[int, Between(1, 64)] = setting(64, ANY_ADMIN)
    """Largest batch, in rows, that is formed from waiting requests for one model. Requests are batched only where that
    is measured to be faster, and only if the model's graph shows that it changes no prediction. 1: no batching."""

    # Needs delegation because a batch may mix the requests of several callers.
    batch_models: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_MODEL_OR_STAR)] = setting(
        (), DELEGATED, is_live=True, stricter=allows_fewer
    )
    """Models whose requests may be batched although their graph does not prove that the predictions stay the same. You
    have to check that yourself; see docs/publish/speed.md. `*`: every model."""

    batch_delay_ms: Annotated[float, Between(0.0, 1000.0)] = setting(0.0, ANY_ADMIN)
    """How long a request may wait for others to join its batch, milliseconds. It waits only where batching is faster,
    and never while a request for another model waits. This trades latency for throughput on an accelerator that single
    requests do not fill."""

    batch_preferred: Annotated[tuple[int, ...], LengthLimit(8), Each(Between(2, 64))] = setting((), ANY_ADMIN)
    """Preferred batch sizes, in requests, such as those of a TensorRT profile. A batch that reaches one runs without
    waiting for more. Empty: any size."""

    queue_max_s: Annotated[float, Between(0.0, 60.0)] = setting(1.0, ANY_ADMIN, is_live=True)
    """A request that would wait longer than this, seconds, goes to another site. If none takes it, it waits here, or
    gets 503 with Retry-After immediately if it could not be served before its deadline."""

    text_max_s: Annotated[float, Between(60.0, 86_400.0)] = setting(3600.0, ANY_ADMIN, is_live=True)
    """Longest time for one response of a language model, or for a transcription, seconds. A response is cut off earlier
    only if the model does nothing for a minute, or the client does not read it."""

    text_memory_bytes: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN)
    """Memory for the texts that a language model works on and for conversations that it remembers, bytes. It holds a
    few long texts, or many short ones. It also limits the longest text. Each language model at this site gets this
    amount. 0: an eighth of the memory of the machine or the control group. On a GPU, a converted model gets half of
    what its weights leave, or this amount if it is set and smaller."""

    shares: Annotated[tuple[str, ...], LengthLimit(APPLICATIONS_MAX), Each(application_weight)] = setting(
        (), ANY_ADMIN, is_live=True
    )
    """Weights by which applications share this site while it is overloaded: `["camera=4", "site paris=2"]`, the latter
    for requests that the site paris passes on. All others have 1. See docs/operate/overload.md."""

    sessions_bytes: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN, is_live=True)
    """Memory for all loaded models together, bytes. Beyond it, the least recently used model is unloaded, and loaded
    again when it is needed. Autoscaled models get what the others leave of it; see docs/publish/placement.md. 0: 40 %
    of the memory of the machine or the control group."""

    blob_bytes_per_s: Annotated[int, AtLeast(0, high=1 << 40)] = setting(0, ANY_ADMIN, is_live=True)
    """Bandwidth for models, parameters and updates that other sites fetch here, bytes a second, shared equally among
    those sites. 0: no limit. Below 100,000, other sites may time out on files under 8 MiB, and those before 0.6 on
    all files."""

    gpu_memory_bytes: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN)
    """GPU memory that one loaded model may take, bytes, including the texts that it works on. 0: no limit."""

    worker_memory_bytes: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN)
    """Address space of each model worker, bytes. 0: no limit (GPUs map far more than RAM)."""

    code: ModelCodeSection = section(ModelCodeSection)
    llama_server: LlamaServerSection = section(LlamaServerSection)


class UpstreamSection(Struct):
    """A server with OpenAI's API (vLLM, Ollama, llama.cpp) to which this site may pass requests on."""

    url: Annotated[str, server_url] = setting(
        REQUIRED, DELEGATED, example="http://127.0.0.1:11434/v1", holds_secret=token_in_url
    )
    """Base URL of the server, as its clients use it: `http://127.0.0.1:11434/v1`. An admin publishes its models with
    `atoll model push MODEL --upstream NAME`. Required."""

    key_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/big.key")
    """File with the server's API key. A changed key needs no restart."""

    key_variable: Annotated[str, IS_VARIABLE] = setting("", FILE_ONLY)
    """Environment variable of the agent with the server's API key, instead of a file."""

    requests: Annotated[int, Between(1, UPSTREAM_REQUESTS_MAX)] = setting(4, DELEGATED)
    """Concurrent requests that each server gets, for all its models together. More wait, or go to other sites. Set it
    to what one server handles concurrently. If there is more than 1 in all, one is kept free for other applications."""

    public: bool = setting(False, DELEGATED)
    """Allow an address that is neither on this machine nor in a private network, and models that the server passes on
    to a cloud service, as Ollama can. Requests then leave the site, and neither residency rules nor the audit log cover
    where they go."""

    more_urls: Annotated[tuple[str, ...], LengthLimit(UPSTREAM_SERVERS_MAX), Each(server_url)] = setting(
        (), DELEGATED, holds_secret=token_in_urls
    )
    """Further servers, such as `["http://10.0.0.12:8080/v1"]`. The other keys apply to each of them. A request goes to
    the least busy server that has its model."""

    shared_cache: bool = setting(False, DELEGATED)
    """Serve several applications although the server is not known to keep their prompt caches apart, as only vLLM and
    SGLang are. Unless its cache is off, one application can then test what another has sent."""

    plain_http: bool = setting(False, DELEGATED)
    """Send the API key to another machine although `url` has no `https://`, and so unencrypted."""

    timeouts: TimeoutsSection = section(TimeoutsSection)


def no_longer_public(old: UpstreamSection, new: UpstreamSection | None) -> bool:
    """Whether a server that could be outside the private network is removed, or must now be inside."""
    return old.public and not (new and new.public)

"""SGLang as an engine."""

import math
import secrets
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

import orjson

from agent.drivers.hardware.gpu_memory import GpuMemory, read_gpu_memory
from agent.drivers.model_files.safetensors_files import read_header
from agent.features.language.logic.answer_reading import read_count
from agent.features.language.logic.requested_tools import offer_only_named_tool
from agent.features.language.logic.server_errors import ServerError
from agent.features.model_servers.drivers.model_archive import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from agent.features.model_servers.drivers.model_server_client import ModelServer, Software
from agent.features.model_servers.logic.engine_options import list_flags
from agent.features.model_servers.logic.lora_checks import MERGE
from agent.features.model_servers.workers.engines.engine import Adapter
from agent.features.model_servers.workers.engines.gpu_engine import (
    NO_CODE,
    ONE_COPY,
    ONLY_THE_SITE,
    SETTING_OF_SITE,
    UNCHECKED,
    GpuEngine,
    ask_json,
    ends_with_answer,
)
from agent.foundation.errors import Malformed, Unreachable, UsageError
from agent.logic.serving.engine_memory import ALONE_SHARE, CONTEXT_BYTES, OVERHEAD_BYTES, plan_adapter_slots
from agent.logic.serving.error_responses import SERVER_ERROR
from agent.logic.serving.language_tasks import GENERATE
from agent.wire.worker_settings import EngineSettings

SHARING_CHUNK_TOKENS: Final = 2048
"""On a GPU that it shares, it reads prompts in steps as short as on the smallest GPUs, to keep activations small."""
IGNORED_BY_SGLANG: Final = ("use_rslora", "rank_pattern", "alpha_pattern")
"""It scales every module by ``lora_alpha / r``, whatever these say."""
STACKED_ONTO: Final = {"k_proj": "q_proj", "v_proj": "q_proj", "up_proj": "gate_proj", "kv_a_proj_with_mqa": "q_a_proj"}
"""It joins these matrices, and silently skips an adapter's change of the first if there is none of the second."""


class Sglang(GpuEngine):
    """``sglang serve``."""

    software = Software.SGLANG
    port = 30000
    kills_itself = True
    metrics = ("sglang:num_running_reqs", "sglang:num_queue_reqs", "sglang:token_usage")
    reserved_flags = MappingProxyType(
        {
            ONLY_THE_SITE: (
                *("--host", "--port", "--api-key", "--admin-api-key"),
                *("--ssl-keyfile", "--ssl-certfile", "--grpc-mode", "--grpc-port"),
            ),
            ONE_COPY: (
                *("--tp-size", "--pp-size", "--dp-size", "--nnodes", "--base-gpu-id", "--gpu-id-step"),
                *("--tensor-parallel-size", "--pipeline-parallel-size", "--data-parallel-size"),
                *("--attn-dp-size", "--attention-data-parallel-size", "--enable-dp-attention"),
            ),
            SETTING_OF_SITE: (
                *("--model-path", "--served-model-name", "--is-embedding", "--mem-fraction-static"),
                *("--max-lora-rank", "--max-host-loras", "--max-loaded-loras"),
            ),
            NO_CODE: ("--trust-remote-code",),
            UNCHECKED: ("--config",),
        }
    )
    key_variable = "SGLANG_ADMIN_API_KEY"
    stages = MappingProxyType(
        {
            "Load weight begin": "loading the weights",
            "Loading safetensors checkpoint shards": "loading the weights",
            "Multi-thread loading shards": "loading the weights",
            "Load weight end": "preparing the cache",
            "CUDA graph begin": "capturing CUDA graphs",
            "Capturing batches": "capturing CUDA graphs",
        }
    )

    def __init__(self, settings: EngineSettings, name: str, descriptors: Sequence[int], files: Path) -> None:
        """As ``GpuEngine``."""
        super().__init__(settings, name, descriptors, files)
        # Without a key, its routes for adapters are closed.
        self._key_file = files / "admin-key"
        self._key_file.touch(0o600)
        self._key_file.write_text(secrets.token_hex())
        self._applies_seed = False

    def list_arguments(self, socket: Path) -> list[str]:  # noqa: ARG002 - it has a port
        """As ``FolderEngine.list_arguments``. It shortens the context by itself if the cache is too small."""
        settings = self.settings
        arguments = [
            *("serve", "--model-path", str(self.model_folder), "--served-model-name", self.name),
            *("--load-format", "safetensors"),
            *("--tp-size", str(max(1, len(settings.gpus)))),
            *("--max-running-requests", str(settings.requests)),
            *("--enable-metrics", "--enable-cache-report", "--log-level-http", "warning"),
            "--sleep-on-idle",  # otherwise it keeps a core busy for each GPU
        ]
        if 0 < settings.gpu_share < ALONE_SHARE:  # alone, it knows best what its activations need
            fraction = find_static_fraction(settings.gpu_share, read_gpu_memory(settings.gpus))
            arguments += ["--mem-fraction-static", f"{fraction:g}", "--chunked-prefill-size", str(SHARING_CHUNK_TOKENS)]
        if self.task != GENERATE:  # its route for embeddings ignores cache_salt
            arguments += ["--is-embedding", "--disable-radix-cache"]
        if self.has_lora:
            slots = plan_adapter_slots(settings)
            arguments += [
                *("--enable-lora", "--max-lora-rank", str(slots.rank), "--lora-target-modules", "all"),
                *("--max-device-loras", str(slots.number)),
            ]
        address = "--host", "127.0.0.1", "--port", str(self.port)
        return [*arguments, *list_flags(self.options), *settings.options, *address]

    def list_variables(self) -> dict[str, str]:
        """As ``FolderEngine.list_variables``."""
        return super().list_variables() | {
            self.key_variable: self._key_file.read_text(),
            "SGLANG_RUST_SERVER": "0",  # its other HTTP server has routes and errors of its own
            # Otherwise /health takes a second, and fails while a long step runs. The worker watches the tokens itself.
            "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "0",
            # Otherwise it seems healthy for a minute after a crash, while it waits for dumps that nobody can read.
            "SGLANG_PYSPY_DUMP_BEFORE_CRASH": "0",
            "SGLANG_CUDA_COREDUMP_BEFORE_CRASH": "0",
            "SGLANG_SANITIZE_NAN_LOGITS": "1",  # otherwise a grammar that allows no token ends it
        }

    def read_context(self, server: ModelServer) -> int:
        """As ``GpuEngine.read_context``. Its list of models has the context even if the cache is smaller."""
        facts = ask_json(server._replace(key_file=self._key_file), "/server_info")
        self._applies_seed = facts.get("enable_deterministic_inference") is True
        return read_count(facts, "max_req_len")

    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:
        """As ``Engine.prepare``."""
        if ends_with_answer(request):
            _spell_last_answer(request)
        offer_only_named_tool(request)
        super().prepare(request, adapter)
        if "seed" in request and request.get("temperature") != 0 and not self._applies_seed:
            raise UsageError(
                "seed is not supported for this model",
                why="SGLang would ignore it",
                mend="leave it out, or have the site's operator give SGLang --enable-deterministic-inference",
            )

    def name_adapter(self, adapter: Adapter) -> str:
        """As ``GpuEngine.name_adapter``."""
        return f"{self.name}:{adapter.name}"

    def check_adapter(self, adapter: Adapter) -> None:
        """As ``Engine.check_adapter``."""
        super().check_adapter(adapter)
        config = None
        with suppress(OSError, orjson.JSONDecodeError):
            config = orjson.loads((adapter.folder / ADAPTER_CONFIG).read_bytes())
        if not isinstance(config, dict):
            raise Malformed(f"its {ADAPTER_CONFIG} is no JSON object")
        for key in filter(config.get, IGNORED_BY_SGLANG):
            raise UsageError(
                "SGLang would apply the adapter with a wrong weight",
                why=f"it ignores {key}",
                mend=f"push the base with --engine vllm, or {MERGE}",
            )
        self._check_stacking(read_header(adapter.folder / ADAPTER_WEIGHTS).tensors)

    def _check_stacking(self, names: Collection[str]) -> None:
        for module, partner in STACKED_ONTO.items():
            wanted = (name.replace(f".{module}.", f".{partner}.") for name in names)
            if any(name not in names for name in wanted) and self._has_module(partner):
                raise UsageError(
                    "SGLang would ignore a part of the adapter",
                    why=f"it applies a change of {module} only beside one of {partner}",
                    mend=f"train it with both in target_modules, push the base with --engine vllm, or {MERGE}",
                )

    def _has_module(self, module: str) -> bool:
        return any(f".{module}." in name for file in self.weight_files for name in read_header(file).tensors)

    def load_adapter(self, server: ModelServer, adapter: Adapter) -> None:
        """As ``Engine.load_adapter``."""
        self.check_adapter(adapter)
        content = {"lora_name": adapter.name, "lora_path": str(adapter.folder)}
        error = self._administer(server, "/load_lora_adapter", content)
        if error is not None and "has an incomplete unload" in error.message:  # after a load that has failed
            self.unload_adapter(server, adapter)
            error = self._administer(server, "/load_lora_adapter", content)
        if error is not None and "it is already loaded" not in error.message:
            raise UsageError("SGLang does not load the adapter", why=error.message)

    def unload_adapter(self, server: ModelServer, adapter: Adapter) -> None:
        """As ``Engine.unload_adapter``."""
        error = self._administer(server, "/unload_lora_adapter", {"lora_name": adapter.name})
        if error is not None and "does not exist" not in error.message:
            raise UsageError("SGLang does not unload the adapter", why=error.message)

    def _administer(self, server: ModelServer, path: str, content: dict[str, str]) -> ServerError | None:
        error = self.post(server._replace(key_file=self._key_file), path, content)
        if error is not None and error.status >= SERVER_ERROR:
            raise Unreachable("SGLang has failed", why=error.message)
        return error


def _spell_last_answer(request: dict[str, Any]) -> None:
    """SGLang has no ``add_generation_prompt``, and makes the user say a last message that it does not continue."""
    if request.pop("add_generation_prompt", None) or request.get("continue_final_message") is False:
        request["messages"][-1].setdefault("reasoning_content", "")  # with this, it keeps the role
    else:
        request["continue_final_message"] = True
        # Its parser would take the rest of the answer for thoughts, unless the client has begun those.
        variables = request.get("chat_template_kwargs") or {}
        if isinstance(variables, dict) and "<think>" not in str(request["messages"][-1]["content"]):
            request["chat_template_kwargs"] = variables | {"enable_thinking": False, "thinking": False}


def find_static_fraction(share: float, memories: Sequence[GpuMemory]) -> float:
    """Return the ``--mem-fraction-static`` with which SGLang takes a share of each GPU's total memory.

    That flag leaves out the activations, and counts from the memory that is free when SGLang has started CUDA.
    """
    fractions = [(share * total - OVERHEAD_BYTES) / max(1, free - CONTEXT_BYTES) for free, total in memories]
    # A GPU that does not tell is taken to be empty. If it is not, SGLang takes less than its share.
    fraction = min(fractions, default=share * ALONE_SHARE)
    return min(ALONE_SHARE, max(0.001, math.floor(1000 * fraction) / 1000))

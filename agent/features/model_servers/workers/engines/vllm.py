"""vLLM as an engine."""

from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NoReturn

from agent.features.language.logic.answer_reading import read_count
from agent.features.language.logic.api_limits import TEXTS_MAX
from agent.features.language.logic.server_errors import ServerError
from agent.features.language.logic.text_request import STOPS_MAX
from agent.features.model_servers.drivers.model_server_client import ModelServer, Software
from agent.features.model_servers.logic.encoder_spelling import spell_truncation
from agent.features.model_servers.logic.engine_options import list_flags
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
from agent.foundation.errors import Unreachable, UsageError
from agent.logic.serving.engine_memory import plan_adapter_slots
from agent.logic.serving.language_tasks import GENERATE

ENGINE_IS_DEAD: Final = "EngineCore encountered an issue"


class Vllm(GpuEngine):
    """``vllm serve``."""

    software = Software.VLLM
    metrics = ("vllm:num_requests_running", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc")
    reserved_flags = MappingProxyType(
        {
            ONLY_THE_SITE: ("--uds", "--host", "--port", "--api-key", "--ssl-keyfile", "--ssl-certfile", "--grpc-port"),
            ONE_COPY: (
                *("--tensor-parallel-size", "--pipeline-parallel-size", "--data-parallel-size", "-tp", "-pp", "-dp"),
                *("--data-parallel-size-local", "-dpl", "--prefill-context-parallel-size", "-pcp"),
                *("--nnodes", "--device-ids"),
            ),
            SETTING_OF_SITE: (
                *("--model", "--served-model-name", "--runner", "--headless", "--api-server-count", "-asc"),
                *("--gpu-memory-utilization", "--device-memory-utilization", "--kv-cache-memory-bytes"),
                *("--no-enable-lora", "--disable-lora", "--max-lora-rank", "--max-cpu-loras", "--disable-log-stats"),
            ),
            NO_CODE: ("--trust-remote-code",),
            UNCHECKED: ("--config",),
        }
    )
    key_variable = "VLLM_API_KEY"
    stages = MappingProxyType(
        {
            "Loading model from scratch": "loading the weights",
            "Loading safetensors checkpoint shards": "loading the weights",
            "Model loading took": "compiling kernels",
            "Capturing CUDA graphs": "capturing CUDA graphs",
        }
    )

    def list_arguments(self, socket: Path) -> list[str]:
        """As ``FolderEngine.list_arguments``. Of two equal flags, the later one counts."""
        settings = self.settings
        arguments = [
            *("serve", str(self.model_folder), "--served-model-name", self.name),
            *("--runner", "generate" if self.task == GENERATE else "pooling"),
            *("--load-format", "safetensors"),
            *("--tensor-parallel-size", str(max(1, len(settings.gpus)))),
            *("--max-model-len", "auto"),  # the longest context that fits
            *("--max-num-seqs", str(settings.requests)),
            *("--enable-prompt-tokens-details", "--disable-uvicorn-access-log", "--no-enable-log-requests"),
        ]
        if settings.gpu_share:
            arguments += ["--gpu-memory-utilization", f"{settings.gpu_share:g}"]
        if "tool-call-parser" in self.options:  # without it, the parser is not used
            arguments.append("--enable-auto-tool-choice")
        if self.has_lora:
            slots = plan_adapter_slots(settings)
            arguments += [
                *("--enable-lora", "--max-lora-rank", str(slots.rank)),
                *("--max-loras", str(slots.number)),
                *("--max-cpu-loras", str(settings.adapters)),
            ]
        return [*arguments, *list_flags(self.options), *settings.options, "--uds", str(socket)]

    def list_variables(self) -> dict[str, str]:
        """As ``FolderEngine.list_variables``."""
        return super().list_variables() | {
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_MAX_COMPLETION_PROMPTS": str(TEXTS_MAX),  # it also limits the texts of an encoder
            "VLLM_MAX_STOP_STRINGS": str(STOPS_MAX),
            "VLLM_LOGGING_COLOR": "0",
            "VLLM_USE_RUST_FRONTEND": "0",  # its other HTTP server has routes and errors of its own
            "VLLM_ALLOW_RUNTIME_LORA_UPDATING": str(int(self.has_lora)),
        }

    def read_context(self, server: ModelServer) -> int:
        """As ``GpuEngine.read_context``. Adapters come after the base."""
        models = ask_json(server, "/v1/models").get("data") or [{}]
        return read_count(models[0], "max_model_len")

    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:
        """As ``Engine.prepare``."""
        if self.task != GENERATE:
            spell_truncation(request, self.context_tokens)
        super().prepare(request, adapter)
        is_new_turn = request.get("add_generation_prompt") or request.get("continue_final_message") is False
        if ends_with_answer(request) and not is_new_turn:
            request |= {"continue_final_message": True, "add_generation_prompt": False}

    def load_adapter(self, server: ModelServer, adapter: Adapter) -> None:
        """As ``Engine.load_adapter``."""
        self.check_adapter(adapter)
        content = {"lora_name": adapter.name, "lora_path": str(adapter.folder)}
        error = self.post(server, "/v1/load_lora_adapter", content)
        if error is not None and "has already been loaded" not in error.message:
            _raise("vLLM does not load the adapter", error)

    def unload_adapter(self, server: ModelServer, adapter: Adapter) -> None:
        """As ``Engine.unload_adapter``. vLLM frees its memory when another one needs that."""
        error = self.post(server, "/v1/unload_lora_adapter", {"lora_name": adapter.name})
        if error is not None and error.status != HTTPStatus.NOT_FOUND:
            _raise("vLLM does not unload the adapter", error)


def _raise(what: str, error: ServerError) -> NoReturn:
    """Only the text tells who is to blame: an adapter that does not fit gets status 500 too."""
    kind = Unreachable if ENGINE_IS_DEAD in error.message else UsageError
    raise kind(what, why=error.message)

"""``transformers serve`` as an engine. It has no Unix socket, no metrics and no adapters.

Source: transformers 5.27.1, ``cli/serve.py`` and ``cli/serving``.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from agent.features.language.logic.requested_tools import drop_forbidden_tools, fill_empty_arguments
from agent.features.language.logic.text_request import read_number, read_template_options
from agent.features.model_servers.drivers.model_server_client import Software
from agent.features.model_servers.logic.engine_options import list_flags
from agent.features.model_servers.workers.engines.engine import Adapter
from agent.features.model_servers.workers.engines.folder_engine import FolderEngine
from agent.features.model_servers.workers.engines.transformers_model import read_model
from agent.features.model_servers.workers.engines.transformers_sampling import TransformersSampling
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK, check_task
from agent.wire.worker_settings import EngineSettings

_PROGRESS: Final = re.compile(r"Loading weights: +(\d+)%")
_OWN_REQUEST: Final = re.compile(r'INFO: +127\.0\.0\.1:\d+ - "')
_IGNORED: Final = {
    "audio": None,
    "best_of": 1,
    "echo": False,
    "function_call": None,
    "functions": None,
    "logprobs": False,
    "n": 1,
    "presence_penalty": 0,
    "response_format": {"type": "text"},
    "tool_choice": "auto",
    "top_logprobs": 0,
    "web_search_options": None,
}
"""The fields that it would ignore, each with the value that asks for nothing."""
_TEMPLATE_SWITCHES: Final = ("enable_thinking", "reasoning_effort", "thinking")
"""It passes ``chat_template_kwargs`` on as arguments, among which is ``chat_template``."""
_GENERATION: Final = "generation_config.json"
_CONTINUOUS: Final = "continuous-batching"
_CPU_CACHE_SHARE_MAX: Final = 0.6
"""What continuous batching would take of the machine's memory by itself."""


class TransformersServe(FolderEngine):
    """Generates text with any architecture that the installed transformers knows."""

    software = Software.TRANSFORMERS
    port = 8000

    def __init__(self, settings: EngineSettings, name: str, descriptors: Sequence[int], files: Path) -> None:
        """As ``FolderEngine``."""
        super().__init__(settings, name, descriptors, files)
        self.name = str(self.model_folder)  # it has no option for another name
        if self.task != GENERATE:
            raise UsageError("transformers serve only generates text", mend="push the model without --engine")
        self._is_continuous = _CONTINUOUS in self.options or f"--{_CONTINUOUS}" in settings.options
        config = self.read_settings("config.json")
        tokenizer = self.read_settings("tokenizer_config.json")
        self._model = read_model(self.model_folder, config, tokenizer, self.chat_templates)
        self.context_tokens = _find_limit([*list_flags(self.options), *settings.options]) or self._model.context
        self._sampling = TransformersSampling(config, self.read_settings(_GENERATION))
        if self._is_continuous:
            file = self.model_folder / _GENERATION
            file.unlink(missing_ok=True)
            file.write_text(self._sampling.make_file_for_batching())

    def list_arguments(self, socket: Path) -> list[str]:  # noqa: ARG002 - it has a port
        """As ``FolderEngine.list_arguments``."""
        settings = self.settings
        arguments = ["serve", self.name, "--device", "cuda:0" if settings.gpus else "cpu"]
        if self._is_continuous and not settings.gpus:  # it takes the whole cache at its start
            share = min(settings.cache_bytes / psutil.virtual_memory().total, _CPU_CACHE_SHARE_MAX)
            arguments += ["--cb-max-memory-percent", f"{share:g}"]
        address = "--host", "127.0.0.1", "--port", str(self.port)
        return [*arguments, *list_flags(self.options), *settings.options, *address]

    def list_variables(self) -> dict[str, str]:
        """As ``FolderEngine.list_variables``."""
        return {"OMP_NUM_THREADS": str(self.settings.threads), "HF_HUB_DISABLE_UPDATE_CHECK": "1"}

    def count_requests(self) -> int:
        """Without continuous batching, it runs one request after the other."""
        return self.settings.requests if self._is_continuous else 1

    def read_output(self, line: str) -> bool:
        """Leave out its line for each request, most of which are checks of its health."""
        return not _OWN_REQUEST.match(line)

    def read_progress(self, line: str) -> str:
        """As ``Engine.read_progress``."""
        found = _PROGRESS.search(line)
        return f"loading the weights ({int(found[1]) // 10 * 10} %)" if found else ""

    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:  # noqa: ARG002 - it takes none
        """As ``Engine.prepare``."""
        task = request.get("task")
        check_task({"task": task if task in (EMBED, RERANK) else GENERATE}, self.task)
        self.spell_roles(request)
        drop_forbidden_tools(request)
        fill_empty_arguments(request)
        self._model.check(request)
        _refuse_field(request, "continue_final_message", neutral=False, why="cannot continue a message")
        _refuse_field(request, "add_generation_prompt", neutral=True, why="always begins a new message")
        for name, neutral in _IGNORED.items():
            _refuse_field(request, name, neutral, "would ignore it")
        _refuse_field(request, "frequency_penalty", 0, "would apply a much stronger penalty of another kind")
        if self._is_continuous or "messages" not in request:
            _refuse_field(request, "logit_bias", {}, "would ignore it")
        if "generation_config" in request:
            raise UsageError("generation_config is not supported", why="it could make the engine load other files")
        self._sampling.correct_values(request)
        request["generation_config"] = self._sampling.make_generation_config(request)
        variables = read_template_options({name: value for name, value in request.items() if value is not None})
        if variables.keys() - _TEMPLATE_SWITCHES:
            raise UsageError(f"chat_template_kwargs can have only {', '.join(_TEMPLATE_SWITCHES)} for this model")
        if request.pop("reasoning_effort", None):
            request["chat_template_kwargs"] = variables
        request.pop("cache_salt", None)  # it would refuse that, and keeps no prompt without continuous batching
        if (limit := request.pop("max_completion_tokens", None)) is not None:
            request["max_tokens"] = limit
        limit = read_number(request, "max_tokens", 1, 1 << 31, is_integer=True)
        if limit and self.context_tokens:  # it would write on beyond the context
            request["max_tokens"] = min(limit, self.context_tokens)


def _find_limit(arguments: Sequence[str]) -> int:
    """Return the last ``--max-model-len``; 0 if there is none. No route tells it."""
    return int([0, *re.findall(r"--max-model-len[ =](\d+)", " ".join(arguments))][-1])


def _refuse_field(request: dict[str, Any], name: str, neutral: object, why: str) -> None:
    """Remove a field that asks for nothing, and refuse any other value."""
    if request.pop(name, None) not in (None, neutral):
        raise UsageError(
            f"{name} is not supported for this model",
            why=f"transformers serve {why}",
            mend="leave it out, or serve the model with another engine",
        )

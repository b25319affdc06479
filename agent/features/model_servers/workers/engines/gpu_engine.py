"""What vLLM and SGLang have in common: they report their queue to Prometheus, and load adapters over HTTP."""

import json
import math
import os
import re
import sys
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http.client import HTTPException
from itertools import takewhile
from pathlib import Path
from typing import Any, ClassVar, Final

import orjson

from agent.drivers.model_files.safetensors_files import read_header
from agent.features.language.logic.answer_reading import read_count
from agent.features.language.logic.requested_tools import drop_forbidden_tools, fill_empty_arguments
from agent.features.language.logic.server_errors import ServerError, read_error_response
from agent.features.language.logic.text_request import check_begun_json
from agent.features.model_servers.drivers.model_archive import ADAPTER_WEIGHTS
from agent.features.model_servers.drivers.model_server_client import LIST_BYTES_MAX, OK, ModelServer
from agent.features.model_servers.logic.encoder_spelling import add_prefix
from agent.features.model_servers.logic.engine_capacity import EngineLoad
from agent.features.model_servers.logic.engine_parsers import TOOL_PARSER
from agent.features.model_servers.logic.engine_requests import FIELDS, limit_request
from agent.features.model_servers.logic.engine_values import check_values
from agent.features.model_servers.logic.lora_checks import MERGE
from agent.features.model_servers.logic.model_config import read_number, text_config
from agent.features.model_servers.logic.tool_support import ToolSupport
from agent.features.model_servers.workers.engines.engine import Adapter, EngineCommand
from agent.features.model_servers.workers.engines.folder_engine import FolderEngine
from agent.foundation.errors import ConfigError, UsageError
from agent.logic.serving.engine_memory import is_out_of_gpu_memory
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK, check_task
from agent.wire.engines import TELLS_QUEUE
from agent.wire.worker_settings import EngineSettings

ADAPTER_TIMEOUT_S: Final = 120.0
"""An adapter may have gigabytes."""
UNLOAD_TIMEOUT_S: Final = 20.0
"""Only adapters without requests are unloaded, and a request for another one waits meanwhile."""
TOKENIZE_TIMEOUT_S: Final = 15.0
"""Time for millions of tokens. It is shorter than the silence after which the gateway gives a request up."""
TOKENS_BYTES_MAX: Final = 256 << 20
"""The engines also list the tokens that they count."""
TOKEN_LIMITS: Final = ("max_tokens", "max_completion_tokens")
COMPLETION_TOKENS: Final = 16
"""The limit of a completion that names none, as at OpenAI."""
METRICS_TIMEOUT_S: Final = 5.0
"""An older figure would mislead."""
SETTING_OF_SITE: Final = "the site sets it for each model"
ONLY_THE_SITE: Final = "only the site reaches the engine, over a private socket and without a key"
ONE_COPY: Final = "the site assigns the GPUs of each copy; push the model with the number of GPUs or of replicas"
NO_CODE: Final = "a model brings no code"
UNCHECKED: Final = "the site cannot check the flags in a file"

_PREFIX: Final = r"(?:\([\w-]+ pid=\d+\) )*(?:[A-Z]+ [\d-]+ [\d:.]+ \[[^\]]*\] |\[[\d-]+ [^\]]*\] )?(?:\[rank\d+\]: )?"
"""What the engines' loggers and PyTorch put before a message."""
_MESSAGE: Final = re.compile(rf"{_PREFIX}(.*)")
_ERROR: Final = re.compile(r"(?:[\w.]*(?:Error|Exception)|[\w ]+: error): ")
_CHILD_FAILS: Final = re.compile(r"\w+ (?:failed to start\.|hit an exception: )")
_WITHOUT_REQUESTS: Final = re.compile(
    _PREFIX + r'(?:Traceback \(most recent call last\):$|\s+File "[^"]+", line \d+, in \S+$'
    r"|[\w.]*(?:OutOfMemoryError|AcceleratorError|DistBackendError|EngineDeadError): |RuntimeError: (?:CUDA|NCCL)"
    r"|Engine \d+: Avg prompt throughput|(?:Loaded new|Removed) LoRA adapter|EngineCore encountered a fatal error"
    r"|(?:Decode|Prefill) batch|Start (?:un)?load Lora adapter|\w+ hit an exception: Traceback"
    r"|Received sigquit|Fatal Python error: |atoll: )"
)
"""Lines that tell of load, adapters and crashes, and repeat nothing of a request."""
_CRASH: Final = re.compile(
    _PREFIX + r"(?:EngineCore encountered a fatal error|\w+ hit an exception|Fatal Python error: )"
)
"""A child process has raised an exception, or has got a signal such as SIGSEGV. One that is killed prints nothing."""
_LORA: Final = re.compile(r"\bLoRA\b|^\s+File \"[^\"]*/(?:lora/|lora_hook)")
"""In an exception's text, or in a frame of its traceback."""
_ENCODER: Final = re.compile(r"\.(?:vision_\w+|visual|audio_\w+|multi_modal_projector)\.")
_OF_PROMPT: Final = (
    *("model", "messages", "tools", "tool_choice", "documents", "chat_template_kwargs", "reasoning_effort"),
    *("continue_final_message", "add_generation_prompt", "add_special_tokens"),
)
"""The fields of a chat from which its prompt is made."""
_PERCENT: Final = re.compile(r"(\d{1,3})%")


class GpuEngine(FolderEngine):
    """vLLM or SGLang."""

    loads_adapters = True
    metrics: ClassVar[tuple[str, str, str]]
    """The names of the running requests, the waiting ones, and the used share of the KV cache."""
    reserved_flags: ClassVar[Mapping[str, Sequence[str]]]
    """The flags that an operator may not give, by the reason."""
    key_variable: ClassVar[str]
    """Has the engine's key, which an operator may not set."""
    stages: ClassVar[Mapping[str, str]]
    """The steps of a start, by a text in the line that the engine prints then."""

    def __init__(self, settings: EngineSettings, name: str, descriptors: Sequence[int], files: Path) -> None:
        """As ``FolderEngine``. It also refuses the operator's options that contradict the site's."""
        super().__init__(settings, name, descriptors, files)
        if self.task not in FIELDS[settings.engine]:
            raise UsageError(
                f"{self.label} serves no model for the task {self.task}", mend="push it with --engine vllm"
            )
        self._check_operators_options()
        self._has_had_requests = False
        self._has_told_queue = False
        self._lora_fault = ""
        """Why the engine cannot start this model with adapters."""
        self._has_started = False
        self._tools = ToolSupport()
        self._vocabulary = read_number(text_config(self.read_settings("config.json")), "vocab_size")
        self._encoder_settings = self.read_settings("config_sentence_transformers.json")
        self._pools_prefix = self.read_settings("1_Pooling/config.json").get("include_prompt", True)

    def _check_operators_options(self) -> None:
        section = f"[engines.{self.settings.engine}]"
        for option in self.settings.options:
            # Both take a flag's beginning for the flag, and vLLM also takes --a_b and --a.b=c.
            given = re.split("[=.]", option)[0].replace("_", "-")
            for why, flags in self.reserved_flags.items():
                if given.startswith("-") and given.strip("-") and any(flag.startswith(given) for flag in flags):
                    raise ConfigError(f"{section} has the option {given}", why=why, mend="remove it from options")
        if any(variable.startswith(f"{self.key_variable}=") for variable in self.settings.variables):
            raise ConfigError(f"{section} sets {self.key_variable}", why=ONLY_THE_SITE, mend="remove it from variables")

    @property
    def has_lora(self) -> bool:
        """Whether the engine is started with room for adapters."""
        return self.settings.adapters > 0 and self.task == GENERATE and not self._lora_fault

    @property
    def _has_tool_parser(self) -> bool:
        operators = (option.partition("=")[0].replace("_", "-") for option in self.settings.options)
        return TOOL_PARSER in self.options or f"--{TOOL_PARSER}" in operators

    def make_command(self, folder: Path, adapters: Sequence[Adapter]) -> EngineCommand:
        """As ``Engine.make_command``."""
        self._has_had_requests = False
        return super().make_command(folder, adapters)

    def list_variables(self) -> dict[str, str]:
        """As ``FolderEngine.list_variables``."""
        return {"PYTHONFAULTHANDLER": "1"}  # for ``tells_crash``

    def tells_crash(self, line: str) -> bool:
        """As ``Engine.tells_crash``."""
        return _CRASH.match(line) is not None

    def read_output(self, line: str) -> bool:
        """Keep all of a start. Later keep only known lines, because errors quote schemas, messages and answers."""
        return not self._has_had_requests or _WITHOUT_REQUESTS.match(line) is not None

    def read_progress(self, line: str) -> str:
        """As ``Engine.read_progress``."""
        for text, stage in self.stages.items():
            if text in line:
                percents = _PERCENT.findall(line.partition(text)[2])
                return f"{stage} ({percents[-1]} %)" if percents else stage
        return ""

    def find_cause(self, lines: Sequence[str]) -> str:
        """As ``Engine.find_cause``."""
        return _find_exception(lines)[1]

    def adjust_start(self, lines: Sequence[str]) -> bool:
        """Start without adapters if the exception is about them: not every architecture takes them.

        A model that has started with them before keeps them. So does one that lacks memory, which more GPUs cure.
        """
        if not self.has_lora or self._has_started:
            return False
        frames, cause = _find_exception(lines)
        if is_out_of_gpu_memory(cause) or not any(map(_LORA.search, (*frames, cause))):
            return False
        self._lora_fault = cause.replace(str(self.model_folder), self.name)
        return True

    def inspect(self, server: ModelServer) -> None:
        """Learn the context, and whether the model gets to see tools."""
        self._has_started = True
        self.context_tokens = self.read_context(server)
        if self.task != GENERATE:
            return
        question = {"role": "user", "content": "Hi"}
        tool = {"type": "function", "function": {"name": "look", "parameters": {"type": "object", "properties": {}}}}
        plain = self.count_prompt(server, {"messages": [question]})
        with_tool = self.count_prompt(server, {"messages": [question], "tools": [tool]})
        shows_tools = not 0 < plain == with_tool
        self._tools = ToolSupport(shows_tools, shows_calls=shows_tools)

    @abstractmethod
    def read_context(self, server: ModelServer) -> int:
        """Ask for the most tokens of a prompt and its answer; 0 if it does not tell."""

    def count_prompt(self, server: ModelServer, request: Mapping[str, Any]) -> int:
        """As ``Engine.count_prompt``."""
        if "messages" in request:
            return _count_tokens(server, {name: request[name] for name in _OF_PROMPT if name in request})
        given: Any = request.get("prompt")
        is_batch = isinstance(given, list) and given and isinstance(given[0], str | list)
        marks = {name: request[name] for name in ("model", "add_special_tokens") if name in request}
        return max(
            len(prompt) if isinstance(prompt, list) else _count_tokens(server, marks | {"prompt": prompt})
            for prompt in (given if is_batch else [given])
        )

    def shorten_answer(self, server: ModelServer, request: dict[str, Any]) -> bool:
        """As ``Engine.shorten_answer``."""
        if "messages" in request:  # without a limit, a chat goes on to the end of the context
            limits = [request.pop(name) for name in TOKEN_LIMITS if name in request]
            return bool(limits)
        if self.task != GENERATE or not (prompt_tokens := self.count_prompt(server, request)):
            return False
        room = self.context_tokens - prompt_tokens
        if not 0 < room < request.get("max_tokens", COMPLETION_TOKENS):
            return False
        request["max_tokens"] = room
        return True

    def read_load(self, server: ModelServer) -> EngineLoad | None:
        """As ``Engine.read_load``. The ranks of one copy all report the same requests, if they report any."""
        status, text = _ask(server, "GET", "/metrics", None, METRICS_TIMEOUT_S)
        running, waiting, cache_share = (_read_gauge(text, name) for name in self.metrics)
        if status != OK or running is None or waiting is None:
            return None
        load = EngineLoad(round(running), round(waiting), cache_share or 0.0)
        if load.running and not self._has_told_queue:
            self._has_told_queue = True
            note = f"atoll: {self.label} {TELLS_QUEUE}: {load.running} running, {load.waiting} waiting\n"
            with suppress(OSError):  # the disk may be full
                os.write(sys.stderr.fileno(), note.encode())
        return load

    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:
        """As ``Engine.prepare``."""
        self._has_had_requests = True
        task = request.get("task")
        check_task({"task": task if task in (EMBED, RERANK) else GENERATE}, self.task)
        if self.task == EMBED:
            add_prefix(request, self._encoder_settings, is_pooled=self._pools_prefix)
        limit_request(request, self.settings.engine, self.task)
        check_values(request, self._vocabulary)
        self.spell_roles(request)
        check_begun_json(request)
        if "documents" in request and self.task == GENERATE and "documents" not in self.chat_templates:
            raise UsageError("documents are not supported for this model", why="its chat template would ignore them")
        drop_forbidden_tools(request)
        fill_empty_arguments(request)
        self._tools.check(request)
        if request.get("tools") and not self._has_tool_parser:
            raise UsageError(
                "tools are not supported for this model",
                why=f"{self.label} has no parser for its calls",
                mend=f"push it with --engine-option {TOOL_PARSER}=NAME",
            )
        request["model"] = self.name if adapter is None else self.name_adapter(adapter)

    def name_adapter(self, adapter: Adapter) -> str:
        """Return the ``model`` of a request for an adapter."""
        return adapter.name

    def check_adapter(self, adapter: Adapter) -> None:
        """As ``Engine.check_adapter``. The push has refused the kinds of adapters that no engine applies."""
        settings, section = self.settings, f"[engines.{self.settings.engine}]"
        if not settings.adapters:
            raise UsageError(f"this site serves no adapters with {self.label}", mend=f"raise adapters in {section}")
        if not self.has_lora:
            raise UsageError(
                f"{self.label} applies no adapters to its base",
                why=self._lora_fault or "that does not generate text",
                mend=MERGE,
            )
        if adapter.rank > settings.adapter_rank_max:
            raise UsageError(
                f"its rank is {adapter.rank}",
                why=f"this site takes at most {settings.adapter_rank_max}",
                mend=f"raise adapter_rank_max in {section}",
            )
        if changed := _find_changed_encoder(adapter.folder / ADAPTER_WEIGHTS):
            raise UsageError(
                f"it changes how the model reads images or sound ({changed!r:.200})",
                why=f"{self.label} may apply only its changes of the language model",
                mend=MERGE,
            )

    def post(self, server: ModelServer, path: str, content: Mapping[str, str]) -> ServerError | None:
        """Ask a route for adapters; return its error, or None after success. Raises ``Unreachable``."""
        timeout_s = UNLOAD_TIMEOUT_S if "unload" in path else ADAPTER_TIMEOUT_S
        status, body = _ask(server, "POST", path, orjson.dumps(content), timeout_s)
        if status == OK:
            return None
        return read_error_response(status, body.replace(b'"error_message":', b'"message":', 1))  # SGLang's key


def ask_json(server: ModelServer, path: str) -> dict[str, Any]:
    """Return the object that a route answers with; empty after an error. Raises ``Unreachable``."""
    return _read_object(*_ask(server, "GET", path, None, ADAPTER_TIMEOUT_S))


def ends_with_answer(request: Mapping[str, Any]) -> bool:
    """Whether a chat's last message is a text of the model, which it continues unless the request says otherwise."""
    match request.get("messages"):
        case [*_, {"role": "assistant", "content": str() | list()} as last]:
            return not last.get("tool_calls")
        case _:
            return False


def _count_tokens(server: ModelServer, content: Mapping[str, Any]) -> int:
    answer = _ask(server, "POST", "/tokenize", orjson.dumps(content), TOKENIZE_TIMEOUT_S, TOKENS_BYTES_MAX)
    return read_count(_read_object(*answer), "count")


def _read_object(status: int, body: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if status == OK and isinstance(content := json.loads(body), dict):  # not orjson: SGLang writes Infinity
            return content
    return {}


def _find_exception(lines: Sequence[str]) -> tuple[list[str], str]:
    """Return the traceback and the text of the error of the first child process that has failed, or of the last error.

    Both engines also print errors from which they recover, such as a library that they cannot import.
    """
    messages = [_MESSAGE.sub(r"\1", line, count=1) for line in lines]
    errors = [place for place, message in enumerate(messages) if _ERROR.match(message)]
    if not errors:
        return [], ""
    failure = next((place for place, message in enumerate(messages) if _CHILD_FAILS.match(message)), math.inf)
    place = next((place for place in errors if place > failure), errors[-1])
    count = 2 if "validation error" in messages[place] else 1  # pydantic says in the next line what is wrong
    frames = takewhile(lambda message: message.startswith(" "), reversed(messages[:place]))
    return [*frames], " ".join(map(str.strip, messages[place : place + count])).removeprefix("atoll: error: ")


def _find_changed_encoder(weights: Path) -> str:
    """Return a trained matrix outside the language model. After training on texts alone, those are still zero."""
    with weights.open("rb") as file:
        for name, tensor in read_header(weights).tensors.items():
            if ".lora_B." in name and _ENCODER.search(name):
                file.seek(tensor.start)
                if file.read(tensor.end - tensor.start).strip(b"\0"):
                    return name
    return ""


def _ask(
    server: ModelServer, method: str, path: str, body: bytes | None, timeout_s: float, bytes_max: int = LIST_BYTES_MAX
) -> tuple[int, bytes]:
    with server.connect(timeout_s) as connection:
        response = connection.ask(method, path, body, is_beside=True)
        try:
            return response.status, response.read(bytes_max)
        except (OSError, HTTPException) as error:
            raise server.unreachable(error) from None


def _read_gauge(text: bytes, name: str) -> float | None:
    """Return the highest value among the gauge's sets of labels; None if there is none."""
    samples = re.findall(rb"^%b(?:\{.*\})? (\d+(?:\.\d*)?(?:e[+-]?\d+)?)$" % name.encode(), text, re.MULTILINE)
    return max(filter(math.isfinite, map(float, samples)), default=None)

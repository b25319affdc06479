"""What vLLM and SGLang have in common: they report their queue to Prometheus, and load adapters over HTTP."""

import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, ClassVar, Final

import orjson

from agent.drivers.model_files.safetensors_files import read_header
from agent.features.language.logic.server_errors import ServerError, read_error_response
from agent.features.model_servers.drivers.model_archive import ADAPTER_WEIGHTS
from agent.features.model_servers.drivers.model_server_client import LIST_BYTES_MAX, OK, ModelServer
from agent.features.model_servers.logic.engine_capacity import EngineLoad
from agent.features.model_servers.logic.engine_requests import FIELDS, limit_request
from agent.features.model_servers.logic.lora_checks import MERGE
from agent.features.model_servers.workers.engines.engine import Adapter, EngineCommand
from agent.features.model_servers.workers.engines.folder_engine import FolderEngine
from agent.foundation.errors import ConfigError, UsageError
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK, check_task
from agent.wire.engines import TELLS_QUEUE
from agent.wire.worker_settings import EngineSettings

ADAPTER_TIMEOUT_S: Final = 120.0
"""An adapter may have gigabytes."""
UNLOAD_TIMEOUT_S: Final = 20.0
"""Only adapters without requests are unloaded, and a request for another one waits meanwhile."""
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
    r"|Received sigquit|atoll: )"
)
"""Lines that tell of load, adapters and crashes, and repeat nothing of a request."""
_ENCODER: Final = re.compile(r"\.(?:vision_\w+|visual|audio_\w+|multi_modal_projector)\.")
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
    lora_failure: ClassVar[re.Pattern[str]]
    """Is in the output of a start that has failed because adapters were enabled."""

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

    def make_command(self, folder: Path, adapters: Sequence[Adapter]) -> EngineCommand:
        """As ``Engine.make_command``."""
        self._has_had_requests = False
        return super().make_command(folder, adapters)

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
        """Return the error of the first child process that has failed, or else the last error.

        Both engines also print errors from which they recover, such as a library that they cannot import.
        """
        messages = [_MESSAGE.sub(r"\1", line, count=1) for line in lines]
        errors = [place for place, message in enumerate(messages) if _ERROR.match(message)]
        if not errors:
            return ""
        failure = next((place for place, message in enumerate(messages) if _CHILD_FAILS.match(message)), math.inf)
        place = next((place for place in errors if place > failure), errors[-1])
        count = 2 if "validation error" in messages[place] else 1  # pydantic says in the next line what is wrong
        return " ".join(map(str.strip, messages[place : place + count])).removeprefix("atoll: error: ")

    def adjust_start(self, lines: Sequence[str]) -> bool:
        """Start without adapters if they are the cause: not every architecture takes them."""
        if not (self.has_lora and any(map(self.lora_failure.search, lines))):
            return False
        self._lora_fault = self.find_cause(lines) or "see the log of the base model"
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
        limit_request(request, self.settings.engine, self.task)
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


def _find_changed_encoder(weights: Path) -> str:
    """Return a trained matrix outside the language model. After training on texts alone, those are still zero."""
    with weights.open("rb") as file:
        for name, tensor in read_header(weights).tensors.items():
            if ".lora_B." in name and _ENCODER.search(name):
                file.seek(tensor.start)
                if file.read(tensor.end - tensor.start).strip(b"\0"):
                    return name
    return ""


def _ask(server: ModelServer, method: str, path: str, body: bytes | None, timeout_s: float) -> tuple[int, bytes]:
    with server.connect(timeout_s) as connection:
        response = connection.ask(method, path, body, is_beside=True)
        try:
            return response.status, response.read(LIST_BYTES_MAX)
        except (OSError, HTTPException) as error:
            raise server.unreachable(error) from None


def _read_gauge(text: bytes, name: str) -> float | None:
    """Return the highest value among the gauge's sets of labels; None if there is none."""
    samples = re.findall(rb"^%b(?:\{.*\})? (\d+(?:\.\d*)?(?:e[+-]?\d+)?)$" % name.encode(), text, re.MULTILINE)
    return max(filter(math.isfinite, map(float, samples)), default=None)

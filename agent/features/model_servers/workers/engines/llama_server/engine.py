"""llama-server as an engine. It gets its files as links in the folder of its socket.

Source: llama.cpp ``tools/server/README.md``.
"""

import os
import re
import signal
import threading
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from agent.drivers.hardware.sysfs_facts import usable_memory_bytes
from agent.drivers.system.python_command import module_command
from agent.features.model_servers.drivers.model_server_client import ModelServer, Software
from agent.features.model_servers.logic.tool_support import ToolSupport
from agent.features.model_servers.workers.engines.engine import SOCKET, Adapter, Engine, EngineCommand
from agent.features.model_servers.workers.engines.llama_server.adapter_conversion import convert_adapter
from agent.features.model_servers.workers.engines.llama_server.dry_run import SANDBOX, DryRunResult, rehearse
from agent.features.model_servers.workers.engines.llama_server.model import CONTEXT, read_model
from agent.features.model_servers.workers.engines.llama_server.placement import VERBOSITY, Placement
from agent.features.model_servers.workers.engines.llama_server.properties import read_context, read_tool_support
from agent.features.model_servers.workers.engines.llama_server.slots import Lease, count_slots, make_slots
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import GENERATE
from agent.wire.membership_records import Device
from agent.wire.worker_messages import ModelLoaded
from agent.wire.worker_settings import GPU_REQUIRED, LLAMA_REQUESTS_MAX, EngineSettings
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.sandbox.cuda_driver import find_awaited_step
from agent.workers.sandbox.gpu_files import gpu_devices

SLOWER: Final = {Device.SPLIT: 3, Device.CPU: 10}
"""A model that has fallen back is assumed to be this many times slower, until requests have measured it and whenever it
has been idle for long. Otherwise it would draw requests away from the sites whose GPUs work.
"""
ADAPTERS_PART: Final = 4
"""It keeps all adapters in memory. Those of one model may take the machine's memory divided by this number."""
LOG_LAG_S: Final = 5.0
"""It logs in a thread, which may lag behind."""
_CONVERTED: Final = "adapter.gguf"
_FAULT: Final = re.compile(r"(?:error|failed|unknown|invalid|GGML_ASSERT)\b.*", re.IGNORECASE)
"""The first line with one of these words names the cause; those after it only say that loading has failed."""
_GPU_ERROR: Final = re.compile(r"(?:[\d.]+ )?(?:E )?((?:CUDA|ROCm) error: .*)")
"""The server aborts after this line."""
_LEVEL: Final = re.compile(r"(?:[\d.]+ )?([DIWE]) ")
"""Begins a message: its time and level. Further lines of a message have neither."""


class LlamaServer(Engine):
    """Serves a GGUF model."""

    software = Software.LLAMA_CPP
    mixes_adapters = False
    stop_signal = signal.SIGKILL  # after SIGTERM it may keep its requests for ever

    def __init__(self, settings: EngineSettings, name: str, descriptors: Sequence[int], _files: Path) -> None:
        """Read the headers of the model's open files; raises as ``read_model``."""
        super().__init__(settings, name)
        self._model = read_model(descriptors)
        self.task = self._model.task
        self._slots = None
        if self.task == GENERATE:
            self._slots = make_slots(settings.requests, settings.options, is_shared=settings.is_shared)
        self._tool_support = ToolSupport()
        self._leases: dict[int, Lease] = {}
        self._adapter_bytes: dict[str, int] = {}
        self._adapter_ids: dict[str, int] = {}
        """The numbers under which the running server knows the adapters, by their names."""
        self.placement = Placement()
        """Where the latest server has the model."""
        self._context = 0
        """What the latest server was told to use; 0 if it has chosen that itself."""
        self._leaves_context = False
        """The next server is to choose its context."""
        self._is_listening = threading.Event()
        """The server's output has been read up to the end of loading."""
        self._level = self._fault = self._gpu_error = ""

    @cached_property
    def _rehearsal(self) -> DryRunResult:
        """What the program has shown in runs without a model; raises as ``rehearse``."""
        return rehearse(self.settings.program, self.settings.device)

    @property
    def _wants_gpu(self) -> bool:
        return self.is_given_gpu or self.settings.device.is_required or self._rehearsal.has_gpu

    @cached_property
    def _is_verbose(self) -> bool:
        """Whether it may find a GPU, so that ``placement`` is read from its output."""
        return self._wants_gpu or bool(gpu_devices())

    # --- starting ----------------------------------------------------------------------------------
    def make_command(self, folder: Path, adapters: Sequence[Adapter]) -> EngineCommand:
        """As ``Engine.make_command``."""
        settings, model = self.settings, self._model
        for file, descriptor in model.files.items():
            (folder / file).symlink_to(f"/proc/self/fd/{descriptor}")
        arguments = [*(VERBOSITY if self._is_verbose else ()), *settings.options]
        arguments += self._link_adapters(folder, adapters)
        arguments += ["--host", str(folder / SOCKET)]
        command = module_command(
            SANDBOX, str(folder), str(settings.memory_bytes), self._rehearsal.files, settings.program, *arguments
        )

        has_room = model.count_spare_mib(settings) > 0
        has_ram_cache = self._slots is not None and self._slots.choose_ram_cache(has_room=has_room)
        # Those limits are for this process's numpy.
        inherited = {key: setting for key, setting in os.environ.items() if not key.endswith("_NUM_THREADS")}
        own = model.environment(self.name, str(folder), settings, has_ram_cache=has_ram_cache)
        environment = inherited | own | {"HOME": str(folder)}
        if self._leaves_context:
            del environment[CONTEXT]
        self._context = int(environment.get(CONTEXT, 0))
        self._is_listening, self.placement = threading.Event(), Placement()
        self._level = self._fault = self._gpu_error = ""
        return EngineCommand(command, environment, [*model.files.values()])

    def _link_adapters(self, folder: Path, adapters: Sequence[Adapter]) -> list[str]:
        self._adapter_ids = {adapter.name: number for number, adapter in enumerate(adapters)}
        if not adapters:
            return []
        assert self._slots is not None
        self._slots.share()  # its RAM cache does not know with which adapter a prompt was read
        for number, adapter in enumerate(adapters):
            (folder / str(number)).symlink_to(adapter.folder / _CONVERTED)
        # With the scale 0, an adapter applies only to the requests that name it.
        return ["--lora-scaled", ",".join(f"{folder}/{number}:0" for number in self._adapter_ids.values())]

    def must_start_again(self) -> bool:
        """llama.cpp never reduces a context that is set, and moves layers to the CPU instead.

        Leaving it unset from the start would let one model take all of the GPU's memory.
        """
        if self._is_verbose:
            self._is_listening.wait(LOG_LAG_S)
        self._leaves_context = 0 < self._context == self.placement.oversized_context
        return self._leaves_context

    def inspect(self, server: ModelServer) -> None:
        """As ``Engine.inspect``."""
        self.context_tokens = read_context(server)
        if self.task == GENERATE:
            self._tool_support = read_tool_support(server)

    def count_requests(self) -> int:
        """As ``Engine.count_requests``."""
        return min(max(count_slots(self.settings.requests, self.settings.options), 1), LLAMA_REQUESTS_MAX)

    def describe_load(self, loaded: ModelLoaded) -> ModelLoaded:
        """Add where the server has put the model, and why not on the GPU."""
        placement = self.placement
        device, cause = placement.device, self._rehearsal.fault or placement.cause
        DUTIES.awaits = find_awaited_step(placement.driver_fault) if device is Device.CPU and self._wants_gpu else ""
        is_cramped = placement.is_short_of_memory or not self._context
        loaded = replace(loaded, device=device, gpu_bytes=placement.gpu_bytes, is_cramped=is_cramped)
        if device is Device.CPU and self.settings.device.is_required:
            raise LoadRefused(GPU_REQUIRED, why=cause)
        if device is Device.GPU or (device is Device.CPU and not self._wants_gpu):
            return loaded
        return replace(loaded, passed_over=(cause,), service_us=loaded.service_us * SLOWER[device])

    def why_restart(self) -> str:
        """As ``Engine.why_restart``."""
        if self._slots is not None and self._slots.must_drop_ram_cache:
            return "a second application uses the model, which ends its RAM cache"
        return ""

    # --- its output --------------------------------------------------------------------------------
    def read_output(self, line: str) -> bool:
        """As ``Engine.read_output``."""
        line = line.strip()
        begun = _LEVEL.match(line)
        self._level = begun[1] if begun else self._level
        if self._is_verbose and not self._is_listening.is_set():
            self.placement.read(line)
            if "listening on" in line:
                self._is_listening.set()
        if self._is_verbose and self._level == "D" and not _asks_for_debug(self.settings.options):
            return False  # it may quote a request
        if gpu_error := _GPU_ERROR.match(line):
            self._gpu_error = gpu_error[1]
        if not self._fault and not (begun and self._level == "I") and (fault := _FAULT.search(line)):
            self._fault = fault[0]
        return True

    def find_cause(self, lines: Sequence[str]) -> str:  # noqa: ARG002 - the cause may be before them
        """As ``Engine.find_cause``."""
        return self._fault

    def advise(self, cause: str) -> str:
        """As ``Engine.advise``."""
        return "a newer llama.cpp may know it" if "unknown" in cause else super().advise(cause)

    def find_fault(self) -> str:
        """As ``GpuLibrary.find_fault``."""
        return self._gpu_error

    def is_crash(self, status: int) -> bool:
        """It is a single process, so any end is its own fault but a signal that ends programs."""
        return -status not in (0, signal.SIGKILL, signal.SIGTERM)

    # --- requests ----------------------------------------------------------------------------------
    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:
        """As ``Engine.prepare``."""
        self._model.prepare(request)
        self._tool_support.check(request)
        request["model"] = self.name
        if self._adapter_ids:
            request["lora"] = [] if adapter is None else [{"id": self._adapter_ids[adapter.name], "scale": 1.0}]

    def begin_request(self, number: int, request: dict[str, Any], owner: bytes) -> None:
        """As ``Engine.begin_request``."""
        if self._slots is not None:
            self._leases[number] = self._slots.take(request, owner)

    def end_request(self, number: int, *, has_run: bool) -> None:
        """As ``Engine.end_request``."""
        if self._slots is not None and (lease := self._leases.pop(number, None)):
            self._slots.give_back(lease, has_run=has_run)

    # --- adapters ----------------------------------------------------------------------------------
    def check_adapter(self, adapter: Adapter) -> None:
        """Convert it, too."""
        if self._slots is None or any(option.startswith("--lora") for option in self.settings.options):
            raise UsageError(
                "llama-server takes no adapters at this site",
                why="options in [serving.llama_server] give it adapters, or a RAM cache that all adapters would share",
                mend="remove --lora or --cache-ram there",
            )
        size = convert_adapter(adapter.folder, self._model, adapter.folder / _CONVERTED)
        total, limit = size + sum(self._adapter_bytes.values()), usable_memory_bytes() // ADAPTERS_PART
        if total > limit:
            raise UsageError(
                "the adapters of its base do not fit the memory",
                why=f"llama-server holds all of them, which would take {total >> 20} MiB; the limit is {limit >> 20}",
                mend="withdraw some, divide them among sites with --sites, or serve the base with vLLM or SGLang",
            )
        self._adapter_bytes[adapter.name] = size

    def forget_adapter(self, adapter: Adapter) -> None:
        """As ``Engine.forget_adapter``."""
        self._adapter_bytes.pop(adapter.name, None)


def _asks_for_debug(options: tuple[str, ...]) -> bool:
    """Whether the operator has chosen what the server logs."""
    return any(option in ("-v", "-lv") or "verbos" in option for option in options)

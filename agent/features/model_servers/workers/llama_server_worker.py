"""The worker of a GGUF model: it runs llama-server, starts it again when it ends, and passes requests on to it.

``python -m agent.features.model_servers.workers.llama_server_worker --channel-fd N`` is started by the control process.
To the site it is like the worker of an upstream model. Only the server is confined, because only the server runs the
model.
"""

import os
import sys
import threading
import time
from dataclasses import replace
from typing import Final

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.features.model_servers.workers.llama_server_model import LlamaServerModel, read_model
from agent.features.model_servers.workers.llama_server_process import LlamaServerProcess
from agent.features.model_servers.workers.llama_server_slots import make_slots
from agent.features.model_servers.workers.model_server_proxy import ASSUMED_US, ModelServerWorker
from agent.features.model_servers.workers.model_server_requests import ServerRequests
from agent.features.model_servers.workers.server_pool import CHECK_EVERY_S, RETRY_EVERY_S
from agent.foundation.errors import AtollError
from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.language_tasks import GENERATE
from agent.wire.membership_records import Device
from agent.wire.worker_messages import LoadModel, ModelLoaded, ModelRefused
from agent.wire.worker_settings import GPU_REQUIRED, LlamaServerSettings
from agent.workers.runtime.control_channel import ControlChannel, refusal, start_thread
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.sandbox.cuda_driver import find_awaited_step
from agent.workers.sandbox.gpu_files import gpu_devices

SLOWER: Final = {Device.SPLIT: 3, Device.CPU: 10}
"""A model that has fallen back is assumed to be this many times slower, until requests have measured it and whenever it
has been idle for long. Otherwise it would draw requests away from the sites whose GPUs work.
"""
RESTART_NOTE: Final = "a second application uses the model, so llama-server starts again without its RAM cache"


class LlamaServerWorker(ModelServerWorker):
    """Handles the control process's messages, while other threads keep the server running and pass requests on."""

    def __init__(self, control: ControlChannel, settings: LlamaServerSettings) -> None:
        self._process, self._is_gpu_required = LlamaServerProcess(settings), settings.device.is_required
        self._has_failed = threading.Event()
        DUTIES.begin(control, self._process)
        self._settings = settings
        self._slots = make_slots(settings.requests, settings.options, is_shared=settings.is_shared)
        if self._slots is not None:
            self._slots.on_restart = self._has_failed.set
        super().__init__(control, (self._process.server,))
        self.set_timeouts(settings.timeouts)

    def _load(self, message: LoadModel, descriptors: list[int]) -> None:
        try:
            model = read_model(descriptors[:-2] if message.accuracy_min else descriptors)
        except AtollError as error:
            self._control.send(refusal(message.key, error))
            return
        if model.task != GENERATE:
            self._slots = None
        signature = language_signature(message.name, message.version, (), model.task)
        self._requests = ServerRequests(
            self.pool,
            message.name,
            signature,
            message.site,
            on_unreachable=self._has_failed.set,
            prepare=model.prepare,
            slots=self._slots,
            on_cut_off=self._end_if_crashed,
        )
        loaded = ModelLoaded(message.key, ("llama-server",), signature.metadata().decode(), ASSUMED_US)
        start_thread("server", self._keep_running, message, model, loaded)
        self._requests.start()

    def _keep_running(self, message: LoadModel, model: LlamaServerModel, loaded: ModelLoaded) -> None:
        """Start the server again and again, until it fails to load the model; then the site checks the files."""
        wants_gpu = any(provider != "CPUExecutionProvider" for provider in message.providers)
        slots = self._slots
        has_room = model.count_spare_mib(self._settings) > 0
        while True:
            self._process.has_ram_cache = slots is not None and slots.choose_ram_cache(has_room=has_room)
            try:
                wants_gpu |= self._is_gpu_required or self._process.rehearsal.has_gpu
                self._process.start(message.name, model, self._has_failed.set, has_gpu=wants_gpu or bool(gpu_devices()))
                placed = self._placed(loaded, wants_gpu=wants_gpu)
            except (AtollError, OSError) as error:
                self._control.send(refusal(loaded.key, error))
                return
            finally:
                if slots is not None:
                    slots.end_restart()
            self._control.send(placed)
            self._wait_for_silence()
            if slots is not None and slots.awaits_restart:
                self._process.stop()
                print(RESTART_NOTE, file=sys.stderr, flush=True)  # noqa: T201 - the model's log
                continue
            reason = f"llama-server has ended ({self._process.stop()}), and is started again"
            self._end_if_gpu_failed()
            self._control.send(ModelRefused(loaded.key, reason, is_temporary=True))
            time.sleep(RETRY_EVERY_S)

    def _placed(self, loaded: ModelLoaded, *, wants_gpu: bool) -> ModelLoaded:
        """Add where the server has put the model, and why not on the GPU.

        Raises:
            LoadRefused: it is on the CPU, and the operator demands the GPU.
        """
        device, cause = self._process.placement.device, self._process.rehearsal.fault or self._process.placement.cause
        placement = self._process.placement
        DUTIES.awaits = find_awaited_step(placement.driver_fault) if device is Device.CPU and wants_gpu else ""
        is_cramped = placement.is_short_of_memory or self._process.has_less_context
        loaded = replace(loaded, gpu_bytes=placement.gpu_bytes, is_cramped=is_cramped)
        if device is Device.CPU and self._is_gpu_required:
            self._process.stop()
            raise LoadRefused(GPU_REQUIRED, why=cause)
        if device is Device.GPU or (device is Device.CPU and not wants_gpu):
            return replace(loaded, device=device)
        return replace(loaded, device=device, passed_over=(cause,), service_us=ASSUMED_US * SLOWER[device])

    def _end_if_crashed(self) -> None:
        """End this process if the server has crashed during a request.

        The request then fails, and does not crash other sites too.
        """
        if self._process.has_crashed():
            self._end_if_gpu_failed()
            os._exit(1)

    def _end_if_gpu_failed(self) -> None:
        if find_shortage(self._process.find_fault()) is Shortage.GPU:
            DUTIES.count_shortage()
        DUTIES.end_if_broken()

    def _wait_for_silence(self) -> None:
        """Wait until the server has ended, does not even list its model, or is to be started again."""
        while self._slots is None or not self._slots.awaits_restart:
            self._has_failed.wait(CHECK_EVERY_S)
            self._has_failed.clear()
            try:
                self._process.server.models()
            except AtollError:
                return


def main() -> None:
    """Run until the control process closes the channel."""
    exit_with_parent()
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    worker = LlamaServerWorker(control, control.settings(LlamaServerSettings))
    control.send_ready("llama-server", "none: the server has its own")
    worker.run()


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads may wait for the server, which ends with this process.
    main()
    sys.stdout.flush()
    os._exit(0)

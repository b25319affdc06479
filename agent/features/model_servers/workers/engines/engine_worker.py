"""The worker of a model that an engine serves: it keeps the engine running, and passes requests on to it.

``python -m agent.features.model_servers.workers.engines.engine_worker --channel-fd N`` is started by the control
process. To the site it is like the worker of an upstream model, but it also answers for the model's adapters. Only the
engine is confined, because only the engine runs the model.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

# OpenBLAS starts threads when numpy is imported.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.open_files import raise_open_files
from agent.features.language.logic.translation.answer_blocks import KEEPALIVE
from agent.features.model_servers.logic.culprit_search import EngineRequest, Standing
from agent.features.model_servers.workers.answer_writing import AnswerWriter
from agent.features.model_servers.workers.cache_salt import add_salt
from agent.features.model_servers.workers.engines.adapter_trials import AdapterTrials
from agent.features.model_servers.workers.engines.adapter_turns import AdapterTurns
from agent.features.model_servers.workers.engines.engine import Engine
from agent.features.model_servers.workers.engines.engine_adapters import EngineAdapters, HeldAdapter
from agent.features.model_servers.workers.engines.engine_process import EngineProcess
from agent.features.model_servers.workers.engines.engine_supervisor import EngineSupervisor
from agent.features.model_servers.workers.engines.kernel_cache import remove_unused_caches
from agent.features.model_servers.workers.engines.llama_server.engine import LlamaServer
from agent.features.model_servers.workers.engines.request_gate import RequestGate
from agent.features.model_servers.workers.engines.sglang import Sglang
from agent.features.model_servers.workers.engines.suspect_trials import hold_trials
from agent.features.model_servers.workers.engines.transformers_serve import TransformersServe
from agent.features.model_servers.workers.engines.vllm import Vllm
from agent.features.model_servers.workers.model_server_proxy import ASSUMED_US
from agent.features.model_servers.workers.model_server_requests import READ_SALTS, ServerRequests
from agent.features.model_servers.workers.served_model import Admission, RequestLostByEngine, ServedModel
from agent.features.model_servers.workers.server_pool import ServerPool
from agent.foundation.errors import AtollError, Unreachable
from agent.logic.serving.language_interface import ENGINE, TAKES_BINARY, language_signature
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats
from agent.wire.engines import LLAMA_SERVER, SGLANG, TRANSFORMERS_SERVE, VLLM
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded, ReleaseRequests, UnloadModel
from agent.wire.worker_settings import EngineSettings
from agent.workers.runtime.control_channel import ControlChannel, refusal, start_thread, unexpected
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.process_folder import make_process_folder
from agent.workers.runtime.request_state import Work

ADAPTER_S_MAX: Final = 120.0
"""A request waits this long for an adapter that the worker has not loaded yet."""
ENGINE_TYPES: Final[Mapping[str, Callable[[EngineSettings, str, Sequence[int], Path], Engine]]] = {
    LLAMA_SERVER.name: LlamaServer,
    VLLM.name: Vllm,
    SGLANG.name: Sglang,
    TRANSFORMERS_SERVE.name: TransformersServe,
}


class ServingEngine:
    """An engine with its model and adapters. It is the ``ManagedServer`` of their requests."""

    def __init__(self, engine: Engine, message: LoadModel, files: Path, control: ControlChannel) -> None:
        """Start nothing yet. ``files``: a folder that the engine can read."""
        self.software = engine.software
        self._engine = engine
        self._message = message
        self.gate = RequestGate()
        in_batch = min(engine.settings.adapters, engine.settings.adapters_in_batch) if engine.mixes_adapters else 1
        self._turns = AdapterTurns(in_batch)
        self.process = EngineProcess(engine, self._note_end, self._note_progress)
        trials = AdapterTrials(files.with_name("adapter-trials"), engine.settings)
        self.adapters = EngineAdapters(engine, self.process.server, files, trials, control.send, self._note_silence)
        self._supervisor = EngineSupervisor(self.process, self.gate, self.adapters, control.send, self._begin_trials)
        self._signature = self._sign(message.name, message.version)
        shown_name = "" if engine.name == message.name else message.name
        self._base = ServedModel(engine.name, AnswerWriter(self._signature, message.site), shown_name=shown_name)
        pool = ServerPool((self.process.server,), engine.settings.requests)
        self.requests = ServerRequests(pool, engine.name, self._signature, message.site, self)
        self.requests.watch.timeouts = engine.settings.timeouts

    def start(self) -> None:
        """Start the engine, and answer requests once it has loaded the model."""
        metadata = self._signature.metadata().decode()
        loaded = ModelLoaded(self._message.key, (self._engine.settings.engine,), metadata, ASSUMED_US)
        start_thread("engine", self._supervisor.run, loaded)
        start_thread("adapters", self.adapters.run)
        self.requests.start()

    def _sign(self, name: str, version: str) -> Signature:
        notes = [(ENGINE, self._engine.settings.engine)] if self._engine.settings.gpus else []
        return language_signature(name, version, notes, self._engine.task)

    def _note_end(self) -> None:
        self._supervisor.is_in_doubt.set()

    def _note_silence(self) -> None:
        self._supervisor.note_hang(self.gate.starts, "does not load or unload adapters")

    def _note_progress(self, progress: str) -> None:
        self._supervisor.note_progress(progress)

    @contextmanager
    def admit(
        self, work: Work, request: InferRequest, content: dict[str, Any], followed: EngineRequest
    ) -> Iterator[Admission]:
        """As ``ManagedServer.admit``."""
        key, keep_alive = work.ring.key, partial(self._keep_alive, work, request)
        is_base = key == self._message.key
        # A new worker gets the adapters one by one, while the gateway already sends their requests.
        until = time.monotonic() + ADAPTER_S_MAX
        # A site ends a worker in which nothing runs if it has further copies, and would give them the suspects.
        work.mark_running(followed.standing is Standing.SUSPECT)
        try:
            self.gate.enter(
                work, followed, keep_alive, lambda: is_base or self.adapters.is_ready(key) or time.monotonic() > until
            )
        finally:
            work.mark_running(False)
        with ExitStack() as ending:
            ending.callback(self.gate.leave)
            try:
                held = self._spell(key, content)
                ending.callback(self.note_answered, work, NOT_RUN)
                if held is not None or not self._engine.mixes_adapters:
                    self._turns.take(work, keep_alive)
                model = self._take_model(held, content, ending)
                self._engine.begin_request(id(work), content, followed.owner + model.salt)
                followed.sent_at = time.monotonic()
                yield Admission(model, followed.start)
            except Unreachable as error:
                if not self.has_lost(followed.start):
                    raise
                self.gate.note_lost(followed)
                raise RequestLostByEngine(error) from None

    def _spell(self, key: bytes, content: dict[str, Any]) -> HeldAdapter | None:
        held = None if key == self._message.key else self.adapters.find(key)
        self._engine.prepare(content, None if held is None else held.adapter)
        return held

    def _take_model(self, held: HeldAdapter | None, content: dict[str, Any], ending: ExitStack) -> ServedModel:
        """Hold a request's adapter in the engine until ``ending`` is closed."""
        if held is None:
            return self._base
        self.adapters.take(held)
        ending.callback(self.adapters.give_back, held)
        writer = AnswerWriter(self._sign(held.message.name, held.message.version), self._message.site)
        return ServedModel(content["model"], writer, held.message.key, held.message.name)

    def _begin_trials(self, start: int) -> None:
        start_thread("trials", hold_trials, self.gate, start, self.process.server, self._spell_trial, self.has_lost)

    def _spell_trial(self, suspect: EngineRequest, content: dict[str, Any], ending: ExitStack) -> None:
        content.pop(TAKES_BINARY, None)
        model = self._take_model(self._spell(suspect.key, content), content, ending)
        content["model"], salt = model.name_at_server, suspect.owner + model.salt
        if self.software in READ_SALTS:
            content |= add_salt(content, salt)
        self._engine.begin_request(id(suspect), content, salt)
        ending.callback(self._engine.end_request, id(suspect), has_run=True)

    def await_verdict(self, work: Work, request: InferRequest, followed: EngineRequest) -> None:
        """As ``ManagedServer.await_verdict``."""
        self.gate.await_verdict(work, followed, partial(self._keep_alive, work, request))
        if followed.standing is Standing.SUSPECT and not followed.has_begun:
            # The gateway takes a token for progress, and then gives the request to no other site's engine.
            self._keep_alive(work, request, RunStats(answer_tokens=1, server=self.process.server.label))

    def note_harmless(self, followed: EngineRequest) -> None:
        """As ``ManagedServer.note_harmless``."""
        self.gate.note_harmless(followed)

    def _keep_alive(self, work: Work, request: InferRequest, ran: RunStats = NOT_RUN) -> None:
        self._base.writer.send(work, request, {"written": KEEPALIVE.decode()}, ran, is_last=False)
        work.wait_until_taken()

    def count_prompt(self, content: dict[str, Any]) -> int:
        """As ``ManagedServer.count_prompt``."""
        return self._engine.count_prompt(self.process.server, content)

    def shorten_answer(self, content: dict[str, Any]) -> bool:
        """As ``ManagedServer.shorten_answer``."""
        return self._engine.shorten_answer(self.process.server, content)

    def note_answered(self, work: Work, ran: RunStats) -> None:
        """As ``ManagedServer.note_answered``."""
        self._engine.end_request(id(work), has_run=ran.answer_tokens > 0)
        self._turns.give_back(work)

    def note_hang(self, start: int) -> None:
        """As ``ManagedServer.note_hang``."""
        self._supervisor.note_hang(start, "writes no tokens")

    def has_lost(self, start: int) -> bool:
        """As ``ManagedServer.has_lost``."""
        return self._supervisor.has_lost(start)


class EngineWorker:
    """Handles the control process's messages, while other threads keep the engine running and pass requests on."""

    def __init__(self, control: ControlChannel, settings: EngineSettings) -> None:
        self._control = control
        self._settings = settings
        parent = Path(settings.work_folder or tempfile.gettempdir())
        parent.mkdir(parents=True, exist_ok=True)
        self._files = make_process_folder(parent, "atoll-engine-")
        if settings.work_folder and settings.cache_folder:
            remove_unused_caches(Path(settings.cache_folder).parent)
        self._serving: ServingEngine | None = None
        self._links: list[list[int]] = []
        """Descriptors of the connections to the gateway that were made before the model was known."""

    def run(self) -> None:
        """Serve until the control process closes the channel."""
        for message, descriptors in self._control.messages():
            match message:
                case LoadModel(is_adapter=False):
                    self._load(message, descriptors[:-2] if message.accuracy_min else descriptors)
                case AttachGateway():
                    self._links.append(descriptors)
                case _:
                    if self._serving is not None:  # otherwise it has refused the model, and is about to be ended
                        _pass_on(self._serving, message, descriptors)
            while self._serving is not None and self._links:
                self._serving.requests.loop.attach(self._links.pop())

    def _load(self, message: LoadModel, descriptors: list[int]) -> None:
        try:
            engine = ENGINE_TYPES[self._settings.engine](self._settings, message.name, descriptors, self._files)
        except (AtollError, OSError) as error:
            self._control.send(refusal(message.key, error))
            return
        engine.is_given_gpu = any(provider != "CPUExecutionProvider" for provider in message.providers)
        DUTIES.begin(self._control, engine)
        self._serving = ServingEngine(engine, message, self._files, self._control)
        self._serving.start()

    def stop(self) -> None:
        """End the engine, so that its GPUs are free when this process has ended, and remove the files."""
        if self._serving is not None:
            self._serving.process.stop_for_good()
        shutil.rmtree(self._files, ignore_errors=True)


def _pass_on(serving: ServingEngine, message: object, descriptors: list[int]) -> None:
    match message:
        case LoadModel():
            serving.adapters.add(message, descriptors[0])
        case UnloadModel():
            serving.adapters.remove(message.key)
        case ReleaseRequests():
            serving.gate.release(message.keys, message.reason)
        case _:
            raise unexpected(message)


def main() -> None:
    """Run until the control process closes the channel, or ends this process."""
    exit_with_parent()
    raise_open_files()
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    settings = control.settings(EngineSettings)
    worker = EngineWorker(control, settings)

    def end(number: int, _: FrameType | None) -> None:
        worker.stop()
        signal.signal(number, signal.SIG_DFL)  # the control process tells by the signal that no model is to blame
        signal.raise_signal(number)

    signal.signal(signal.SIGTERM, end)
    control.send_ready(settings.engine, "none: the server has its own")
    worker.run()
    worker.stop()


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads may wait for the engine.
    main()
    sys.stdout.flush()
    os._exit(0)

"""The process of one language model, which generates text, makes embeddings or rates documents.

``python -m agent.features.language.workers.language_worker --channel-fd N`` is started by the control process. It
speaks the model workers' protocol and has their sandbox: the model arrives as open descriptors, requests and answers
lie in shared memory. Each connection to the gateway brings one request at a time, and all of them are answered
together.
"""

import os
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from mmap import mmap
from queue import SimpleQueue
from typing import NoReturn, TypeAlias

# OpenBLAS starts threads when numpy is imported; Landlock would not confine them.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}

import numpy as np

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.features.language.workers.encoders.encoder import NOTE as ENCODER
from agent.features.language.workers.encoders.encoder import Encoder, read_settings
from agent.features.language.workers.encoders.request_loop import EncoderRequests
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.language_process import LanguageProcess
from agent.features.language.workers.generation.request_loop import LanguageRequests
from agent.features.language.workers.generation.text_generation import TextGeneration
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.features.language.workers.idle_cores import LOAD
from agent.features.language.workers.providers import decoders_differ, encoders_differ, open_model
from agent.foundation.errors import AtollError
from agent.logic.serving.language_interface import REQUEST, language_signature
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.serving.token_cost import ANSWER_TOKEN_COST, ANSWER_TOKENS, PROMPT_TOKENS
from agent.wire.membership_records import Device
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded
from agent.wire.worker_settings import NO_DEVICE, DeviceSettings, LanguageSettings
from agent.workers.onnx.device_start import begin_gpu_duties, confine_with_devices
from agent.workers.onnx.providers import check_required
from agent.workers.onnx.scheduler import end_process
from agent.workers.runtime.control_channel import ControlChannel, refusal, unexpected
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.request_state import GatewayConnection
from agent.workers.runtime.session import CPU_PROVIDER, RUNTIME, ModelSession
from agent.workers.runtime.smoke_tests import check_golden

STANDARD_COST = PROMPT_TOKENS + ANSWER_TOKENS * ANSWER_TOKEN_COST
"""A standard request takes as long as a prompt of this many tokens."""

Requests: TypeAlias = LanguageRequests | EncoderRequests


class LanguageWorker:
    """Handles the control process's messages in a thread of its own, while the main thread runs the model."""

    def __init__(self, control: ControlChannel, language: LanguageProcess, settings: LanguageSettings) -> None:
        self._control = control
        self._language = language
        self._settings = settings
        self._rows = settings.requests
        self._context = 0
        self._threads = settings.threads or len(os.sched_getaffinity(0))
        self._gpu = GpuMemory(settings.gpu_memory_bytes)
        self._device = Device.CPU
        self._provider = CPU_PROVIDER
        self._passed_over: tuple[str, ...] = ()
        """Why the model does not run on the GPU although it should."""
        self._loads: SimpleQueue[tuple[LoadModel, list[int]]] = SimpleQueue()
        self._gateways: SimpleQueue[GatewayConnection] = SimpleQueue()

    def run(self) -> NoReturn:
        """Load models until one can be served, then answer requests; never returns."""
        self._control.handle_in_thread(self._handle)
        while True:
            message, descriptors = self._loads.get()
            try:
                requests, answer = self._load(message, descriptors)
            except (AtollError, MemoryError) as error:
                self._control.send(refusal(message.key, error))
            else:
                threading.Thread(target=self._accept_gateways, args=(requests,), name="gateways", daemon=True).start()
                if isinstance(requests, EncoderRequests):
                    self._language.close()
                self._control.send(answer)
                requests.run()

    def _load(self, message: LoadModel, descriptors: list[int]) -> tuple[Requests, ModelLoaded]:
        source = Source.from_message(message, descriptors)
        try:
            model = source.read()
            notes = read_notes(model)
            load = self._load_encoder if ENCODER in notes else self._load_decoder
            with source.mapped_weights() as mapped:
                requests = load(message, model, mapped, notes)
        finally:
            source.close()
        check_golden(requests, message.golden)
        trial, cpu = time.perf_counter(), time.process_time()
        requests.run_plain({REQUEST: np.array([requests.trial], object)})
        trial_s = time.perf_counter() - trial
        if self._provider == CPU_PROVIDER:
            # On a busy machine the model would look slow until somebody asks it, which nobody would do.
            trial_s = min(trial_s, (time.process_time() - cpu) / self._threads)
        loaded = ModelLoaded(
            key=message.key,
            providers=(self._provider,),
            metadata=requests.signature.metadata().decode(),
            service_us=max(1, round(trial_s * 1e6 * STANDARD_COST / requests.trial_cost)),
            passed_over=self._passed_over,
            requests=self._rows,
            device=self._device,
            context_tokens=self._context,
        )
        return requests, loaded

    def _load_decoder(
        self, message: LoadModel, model: bytes, weights: mmap | None, notes: Mapping[str, str]
    ) -> LanguageRequests:
        """Load a model that generates text."""
        language = self._language
        language.load(notes)

        def build(gpu: GpuMemory | None, *, is_half: bool = False) -> Decoder:
            return Decoder(
                model,
                weights,
                context_max=language.limits.context,
                head_size=language.limits.head_size,
                rows=self._rows,
                threads=self._threads,
                cache_bytes=self._settings.cache_bytes,
                gpu_cache_bytes=self._settings.gpu_cache_bytes if DUTIES.has_own_memory else None,
                gpu=gpu,
                has_half_products=is_half,
                spins=gpu is None,
            )

        decoder, self._passed_over = open_model(
            build, decoders_differ, message.providers, self._gpu, lambda gpu: build(gpu, is_half=True)
        )
        self._adopt(decoder)
        limits = (
            ("context_length", str(decoder.context)),
            ("cache_bytes", str(decoder.cache_bytes)),
            ("requests_at_once", str(decoder.rows)),
        )
        signature = language_signature(message.name, message.version, limits)
        generation = TextGeneration(decoder)
        self._rows, self._context = decoder.rows, decoder.context
        self._control.text_bytes = lambda: generation.used_bytes
        return LanguageRequests(language, generation, signature, message.site, decoder.context)

    def _load_encoder(
        self, message: LoadModel, model: bytes, weights: mmap | None, notes: Mapping[str, str]
    ) -> EncoderRequests:
        """Load a model that makes embeddings or rates documents."""
        settings = read_settings(notes)
        tokenizer = EncoderTokenizer(notes, settings)

        def build(gpu: GpuMemory | None) -> Encoder:
            session = ModelSession(
                model,
                message.name,
                message.version,
                () if gpu is None else (gpu.provider,),
                gpu_memory_bytes=self._gpu.bytes_max,
                weights=weights,
                threads_per_run=self._threads,
            )
            return Encoder(session, settings, gpu)

        # CUDA lacks these operators, and would wait for the CPU in every layer.
        wanted = () if b"DynamicQuantizeLinear" in model or b"MatMulIntegerToFloat" in model else message.providers
        encoder, self._passed_over = open_model(build, encoders_differ, wanted, self._gpu)
        self._adopt(encoder)
        self._context = settings.context
        limits = (("context_length", str(settings.context)), ("dimensions", str(encoder.width)))
        signature = language_signature(message.name, message.version, limits, settings.task)
        return EncoderRequests(encoder, tokenizer, settings, signature, message.site, self._settings.answer_bytes_max)

    def _adopt(self, model: Decoder | Encoder) -> None:
        """Note that this is the model that answers."""
        check_required(self._settings.device, model.provider, self._passed_over)
        self._provider = model.provider
        self._device = model.device
        if model.provider == CPU_PROVIDER and self._threads > 1:
            model.share_cores(self._threads)

    def _accept_gateways(self, requests: Requests) -> None:
        while True:
            link = self._gateways.get()
            threading.Thread(target=requests.listen, args=(link,), name="gateway", daemon=True).start()

    def _handle(self, message: object, descriptors: list[int]) -> None:
        match message:
            case LoadModel():
                self._loads.put((message, descriptors))
            case AttachGateway():
                self._gateways.put(GatewayConnection.for_one_request(descriptors))
            case _:
                raise unexpected(message)


def enter_sandbox(memory_bytes: int, device: DeviceSettings = NO_DEVICE) -> str:
    """Start CUDA if it is wanted, confine this process, and return what does so; ``memory_bytes``: 0 for no limit."""
    read = [LOAD] if LOAD.exists() else []
    return confine_with_devices(_only_cuda(device), memory_bytes, read=read)


def _only_cuda(device: DeviceSettings) -> DeviceSettings:
    return replace(device, providers=tuple(name for name in device.providers if name == GpuMemory.provider))


def main() -> NoReturn:
    """Run until the control process closes the channel, which ends the process."""
    channel = inherited_descriptor()
    exit_with_parent()
    # Before the first read, so that the fork inherits no descriptor that has come over the channel.
    language = LanguageProcess(channel)
    threading.excepthook = end_process
    control = ControlChannel(BlockingChannel.from_descriptor(channel))
    given = control.settings(LanguageSettings)
    sandbox = enter_sandbox(given.memory_bytes, given.device)
    begin_gpu_duties(control, _only_cuda(given.device))
    control.send_ready(RUNTIME, sandbox)
    LanguageWorker(control, language, given).run()


if __name__ == "__main__":
    main()

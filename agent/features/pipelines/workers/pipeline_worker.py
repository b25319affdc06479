"""The process of one pipeline: ``python -m agent.features.pipelines.workers.pipeline_worker --channel-fd N``.

It speaks the model workers' protocol and has their sandbox, in which the files of clients are decoded, too. It holds
the weights once and answers several requests at once, which share the threads of ONNX Runtime.
"""

import os
from functools import partial
from queue import SimpleQueue
from typing import NoReturn

# OpenBLAS starts threads when numpy is imported; Landlock would not confine them.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.features.pipelines.workers.pipeline import open_pipeline
from agent.features.pipelines.workers.request_loop import PipelineRequests
from agent.foundation.errors import AtollError
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.wire.membership_records import Device
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded
from agent.wire.worker_settings import LanguageSettings
from agent.workers.onnx.device_start import begin_gpu_duties, confine_with_devices
from agent.workers.onnx.providers import check_required, open_session
from agent.workers.runtime.control_channel import ControlChannel, refusal, start_thread, unexpected
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.request_state import GatewayConnection
from agent.workers.runtime.session import RUNTIME, ModelSession
from agent.workers.runtime.smoke_tests import check_golden


class PipelineWorker:
    """Loads the model that the control process sends, and serves it to the gateways that are attached."""

    def __init__(self, control: ControlChannel, settings: LanguageSettings) -> None:
        self._control, self._settings = control, settings
        self._loads: SimpleQueue[tuple[LoadModel, list[int]]] = SimpleQueue()
        self._gateways: SimpleQueue[GatewayConnection] = SimpleQueue()

    def run(self) -> NoReturn:
        """Load models until one can be served, then answer requests."""
        self._control.handle_in_thread(self._handle)
        while True:
            message, descriptors = self._loads.get()
            try:
                requests, loaded = self._load(message, descriptors)
            except (AtollError, MemoryError) as error:
                self._control.send(refusal(message.key, error))
                continue
            self._control.send(loaded)
            while True:
                start_thread("requests", requests.serve, self._gateways.get())

    def _load(self, message: LoadModel, descriptors: list[int]) -> tuple[PipelineRequests, ModelLoaded]:
        source, passed_over = Source.from_message(message, descriptors), list[str]()
        threads = self._settings.threads or len(os.sched_getaffinity(0))
        try:
            model = source.read()
            with source.mapped_weights() as weights:
                build = partial(
                    ModelSession,
                    gpu_memory_bytes=self._settings.gpu_memory_bytes,
                    threads_per_run=threads,
                    weights=weights,
                )

                def open_graph(graph: bytes) -> ModelSession:
                    session, skipped = open_session(
                        graph, message.name, message.version, message.providers, build=build
                    )
                    passed_over[:] = passed_over or skipped
                    return session

                pipeline = open_pipeline(model, read_notes(model), open_graph)
        finally:
            source.close()
        devices = {session.device for session in pipeline.sessions}
        if not pipeline.sessions[0].needs_cpu:
            check_required(self._settings.device, pipeline.sessions[0].providers[0], passed_over)
        requests = PipelineRequests(pipeline, message.name, message.version, message.site)
        check_golden(requests, message.golden)
        return requests, ModelLoaded(
            key=message.key,
            providers=pipeline.sessions[0].providers,
            metadata=requests.signature.metadata().decode(),
            service_us=requests.service_us or sum(session.service_us for session in pipeline.sessions),
            passed_over=tuple(passed_over),
            device=devices.pop() if len(devices) == 1 else Device.SPLIT,
            requests=self._settings.requests if pipeline.makes_batches else min(self._settings.requests, threads + 1),
        )

    def _handle(self, message: object, descriptors: list[int]) -> None:
        match message:
            case LoadModel():
                self._loads.put((message, descriptors))
            case AttachGateway():
                self._gateways.put(GatewayConnection.for_one_request(descriptors))
            case _:
                raise unexpected(message)


def main() -> NoReturn:
    """Run until the control process closes the channel, which ends the process."""
    exit_with_parent()
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    given = control.settings(LanguageSettings)
    sandbox = confine_with_devices(given.device, given.memory_bytes)
    begin_gpu_duties(control, given.device)
    control.send_ready(RUNTIME, sandbox)
    PipelineWorker(control, given).run()


if __name__ == "__main__":
    main()

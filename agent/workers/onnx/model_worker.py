"""The model worker: a confined process with ONNX Runtime.

``python -m agent.workers.onnx.model_worker --channel-fd N`` is started by the control process with one end of a socket
pair. Models arrive as open descriptors, tensors in shared memory. The worker opens no files or sockets and
exits when the channel closes.
"""

import os
import sys
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path

# OpenBLAS starts threads when numpy is imported; Landlock would not confine them.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.hardware.sysfs_facts import usable_memory_bytes
from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.foundation.errors import AtollError, Malformed
from agent.logic.serving.batch_selection import BatchSettings
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded, ModelRefused, ModelUnreadable, UnloadModel
from agent.wire.worker_settings import SESSIONS_PART, DeviceSettings, OnnxSettings
from agent.workers.onnx.device_start import begin_gpu_duties, confine_with_devices
from agent.workers.onnx.holdout_accuracy_check import check_accuracy
from agent.workers.onnx.models import PARALLEL_MAX, MemoryReader, ModelLoader
from agent.workers.onnx.providers import check_required
from agent.workers.onnx.scheduler import Runner, end_process
from agent.workers.onnx.session_opening import SessionOpener
from agent.workers.runtime.control_channel import TEXT_CHARS_MAX, ControlChannel, refusal, unexpected
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.onnx_extensions import NeedsOwnProcess
from agent.workers.runtime.request_state import open_connection
from agent.workers.runtime.session import CPU_PROVIDER, RUNTIME

METADATA_CHARS_MAX = 65_536
PARALLEL_PART = 0.125
"""The share of the machine's memory for second sessions, which only save time."""
MACHINE_BYTES = usable_memory_bytes()


class ModelWorker:
    """Handles the control process's messages; models load while others serve."""

    def __init__(self, control: ControlChannel, runner: Runner, models: ModelLoader, device: DeviceSettings) -> None:
        self._control, self._device = control, device
        self._runner = runner
        self._models = models
        models.on_unreadable = lambda key: control.send(ModelUnreadable(key))

    def serve(self) -> None:
        """Handle messages until the control process closes the channel."""
        for message, descriptors in self._control.messages():
            match message:
                case AttachGateway():
                    doorbell, slots = open_connection(descriptors)
                    if (slots.slots, slots.slot_bytes) != (message.slots, message.slot_bytes):
                        raise Malformed("shared memory is not what the control process says")
                    self._runner.attach(doorbell, slots)
                case LoadModel():
                    self._models.call_soon(partial(self._load, message, descriptors))
                case UnloadModel():
                    # After the loads that were requested before.
                    self._models.call_soon(partial(self._models.remove, message.key))
                case _:
                    raise unexpected(message)

    def _load(self, message: LoadModel, descriptors: list[int]) -> None:
        source = Source.from_message(message, descriptors)
        holdout = descriptors[len(source.descriptors) :]
        try:
            answer = self._add(message, source, holdout)
        except (AtollError, MemoryError) as error:
            needs_own_process = isinstance(error, NeedsOwnProcess)
            answer = refusal(message.key, error, needs_own_process=needs_own_process)
        finally:
            for descriptor in holdout:
                os.close(descriptor)
        self._control.send(answer)

    def _add(self, message: LoadModel, source: Source, holdout: Sequence[int]) -> ModelLoaded | ModelRefused:
        opened = self._models.add(message.key, source)
        session = opened.session
        try:
            if not session.needs_cpu:
                check_required(self._device, session.providers[0], opened.skipped)
            if holdout:
                images, labels = holdout
                check_accuracy(session, images, labels, message.accuracy_min, hides_accuracy=message.hides_accuracy)
        except LoadRefused:
            self._models.remove(message.key)
            raise
        metadata = session.signature.metadata().decode()
        if len(metadata) > METADATA_CHARS_MAX:
            self._models.remove(message.key)
            return ModelRefused(message.key, "the model's metadata is too long")
        return ModelLoaded(
            key=message.key,
            providers=session.providers,
            metadata=metadata,
            service_us=session.service_us,
            passed_over=tuple(reason[:TEXT_CHARS_MAX] for reason in opened.skipped),
            alone=opened.alone and f"{session.name}:{session.version}: {opened.alone}"[:TEXT_CHARS_MAX],
            may_fuse=opened.may_fuse,
            device=session.device,
        )


def _budget_bytes(settings: OnnxSettings) -> int:
    """Return the memory for the sessions of this worker."""
    return (settings.sessions_bytes or round(SESSIONS_PART * MACHINE_BYTES)) // settings.workers


def main() -> None:
    """Run until the control process closes the channel."""
    exit_with_parent()
    threading.excepthook = end_process
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    given = control.settings(OnnxSettings)
    engines = Path(given.engines) if given.engines else None
    if engines:
        engines.mkdir(parents=True, exist_ok=True)
    memory = MemoryReader()
    sandbox = confine_with_devices(given.device, given.memory_bytes, write=[engines] if engines else ())
    batching = BatchSettings(given.batch_delay_s, tuple(sorted(given.batch_preferred)))
    runner = Runner(given.threads, batching=batching, has_gpu=not {CPU_PROVIDER}.issuperset(given.device.providers))
    opener = SessionOpener(
        gpu_memory_bytes=given.gpu_memory_bytes,
        threads_per_run=given.threads_per_run,
        quiet_threads=given.quiet_threads,
        has_fusion=given.fuse_operators,
        engines=engines,
        has_extensions=given.has_extensions,
    )
    # A model has its second session in the first of its workers, which is rarely the last of all.
    sharers = max(1, given.workers - 1)
    models = ModelLoader(
        runner,
        memory,
        _budget_bytes(given),
        rows_max=given.batch_rows_max,
        trusted=given.batch_models,
        opener=opener,
        parallel_bytes=round(PARALLEL_PART * MACHINE_BYTES / sharers),
        parallel_max=max(1, PARALLEL_MAX // sharers),
        compares_fusion=given.compares_fusion,
    )

    def configure(settings: OnnxSettings) -> None:
        models.budget_bytes = _budget_bytes(settings)
        models.call_soon(partial(models.trust, settings.batch_models))

    control.follow(given, configure)
    begin_gpu_duties(control, given.device)
    control.send_ready(RUNTIME, sandbox)
    ModelWorker(control, runner, models, given.device).serve()


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads may still be inside native code.
    main()
    sys.stdout.flush()
    os._exit(0)

"""The process of one pipeline of transformers.

``python -m agent.features.pipelines.workers.torch_pipelines.torch_worker``.

Nobody approves such a model, so nothing in its files may run. It needs the complete sandbox all the same, because its
settings can name files and addresses. PyTorch is imported in the sandbox, unless it has to open a GPU first.
"""

import os
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Final, NoReturn

# OpenBLAS starts threads when numpy is imported; Landlock would not confine them.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.extras import site_advice
from agent.features.pipelines.logic.torch_tasks import SETTINGS_BYTES_MAX
from agent.features.pipelines.workers.pipeline_worker import PipelineWorker
from agent.features.pipelines.workers.request_loop import PipelineRequests
from agent.foundation.errors import AtollError
from agent.wire.worker_messages import LoadModel, ModelLoaded
from agent.wire.worker_settings import LanguageSettings
from agent.workers.onnx.providers import check_required
from agent.workers.python_models.python_model_worker import PREFIX
from agent.workers.runtime.control_channel import ControlChannel
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.process_folder import make_process_folder
from agent.workers.runtime.session import CPU_PROVIDER, CUDA_PROVIDER
from agent.workers.runtime.smoke_tests import check_golden
from agent.workers.sandbox.cuda_driver import find_awaited_step
from agent.workers.sandbox.device_opening import OpenDevices
from agent.workers.sandbox.gpu_files import gpu_devices
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.sandbox.sandbox import confine

GPU: Final = "cuda:0"
"""The process sees only the GPU that the model is placed on."""
REASON_CHARS_MAX: Final = 400


class TorchWorker(PipelineWorker):
    """Loads its model with transformers."""

    def __init__(self, control: ControlChannel, settings: LanguageSettings, folder: Path, gpu_fault: str) -> None:
        """``folder``: for the model's small files. ``gpu_fault``: why the GPU does not work, if it does not."""
        super().__init__(control, settings)
        self._folder = folder
        self._gpu_fault = gpu_fault

    def _load(self, message: LoadModel, descriptors: list[int]) -> tuple[PipelineRequests, ModelLoaded]:
        try:
            return self._load_pipeline(message, descriptors)
        except (AtollError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001 - transformers and PyTorch raise many kinds
            traceback.print_exc()
            raise _explained(error) from None
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _load_pipeline(self, message: LoadModel, descriptors: list[int]) -> tuple[PipelineRequests, ModelLoaded]:
        from agent.features.pipelines.workers.torch_pipelines import loading  # noqa: PLC0415 - in the sandbox

        loading.prepare_process(self._settings.threads or len(os.sched_getaffinity(0)))
        manifest = Source.from_message(message, descriptors).read(SETTINGS_BYTES_MAX)
        weights = descriptors[1:-2] if message.accuracy_min else descriptors[1:]
        pipeline = loading.load_pipeline(manifest, weights, Path(tempfile.mkdtemp(dir=self._folder)))
        provider = CPU_PROVIDER
        fault = ""
        if CUDA_PROVIDER in message.providers:
            fault = self._gpu_fault or pipeline.move_to(GPU, self._settings.gpu_memory_bytes)
            provider = CPU_PROVIDER if fault else CUDA_PROVIDER
        passed_over = (f"{CUDA_PROVIDER}: {fault}",) if fault else ()
        check_required(self._settings.device, provider, passed_over)
        service_us = pipeline.try_sample()
        requests = PipelineRequests(pipeline, message.name, message.version, message.site)
        check_golden(requests, message.golden)
        return requests, ModelLoaded(
            key=message.key,
            providers=(provider,),
            metadata=requests.signature.metadata().decode(),
            service_us=requests.service_us or service_us,
            passed_over=passed_over,
            requests=2,  # one is decoded while the other runs
        )


def _explained(error: Exception) -> Exception:
    why = f"{type(error).__name__}: {' '.join(str(error).split()):.{REASON_CHARS_MAX}}"
    if is_out_of_memory(error):
        return MemoryError()
    if "trust_remote_code" in str(error):
        mend = "read that code, and push it as a Python model, which operators approve"
        return LoadRefused("the model needs code of its own, which is never run", mend=mend)
    if isinstance(error, ImportError):
        is_for_vision = "torchvision" in why.lower() or "timm" in why
        mend = site_advice("vision") if is_for_vision else ""
        return LoadRefused("this site lacks the packages that transformers needs for it", why=why, mend=mend)
    return LoadRefused("transformers cannot run it", why=why, mend="if it is for another task, name that with --task")


def main() -> NoReturn:
    """Run until the control process closes the channel, which ends the process."""
    exit_with_parent()
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    given = control.settings(LanguageSettings)
    folder = make_process_folder(Path(tempfile.gettempdir()), PREFIX)
    tempfile.tempdir = str(folder)
    os.environ |= dict.fromkeys(("HOME", "TMPDIR", "TORCHINDUCTOR_CACHE_DIR"), str(folder))
    os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "USE_HUB_KERNELS": "NO"}
    os.environ["TORCH_COMPILE_DISABLE"] = "1"  # the sandbox starts no compiler
    devices = OpenDevices("agent.workers.training.gpu_start", given.device)
    if CUDA_PROVIDER in given.device.providers:
        devices.open(GPU, gpu_devices())
    sandbox = confine(
        read=devices.read, write=(folder,), devices=devices.files, memory_bytes=given.memory_bytes or None
    )
    devices.check()
    fault = devices.failures.get(GPU, "")
    if CUDA_PROVIDER in given.device.providers and not fault:
        from agent.features.pipelines.workers.torch_pipelines.torch_gpu import TorchGpu  # noqa: PLC0415 - it imports PyTorch

        DUTIES.begin(control, TorchGpu())
    else:
        DUTIES.begin(control, None, find_awaited_step(fault))
    control.send_ready(f"Python {sys.version.split()[0]}", sandbox)
    TorchWorker(control, given, folder, fault).run()


if __name__ == "__main__":
    main()

"""The process that runs the code of one model: a function ``answer`` in plain Python.

``python -m agent.workers.python_models.python_model_worker --channel-fd N`` is started by the control process. The code
arrives as a bundle in an open descriptor. Its files are written into a folder of this process, which is then confined
like a trainer that runs a job's own code (``agent.workers.sandbox.sandbox``), except that it can write nowhere.
Requests come from the gateway through shared memory, one at a time, and through a second memory the code calls other
models.

The main thread runs the code, because only it can be interrupted at a deadline. numpy is imported after the sandbox is
complete: Landlock does not confine the threads that it starts.
"""

import gc
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.library_threads import BLAS_VARIABLES, POOL_VARIABLES, with_stacks
from agent.drivers.system.memory_tuning import keep_free
from agent.foundation.errors import AtollError, Busy
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, parse_bundle
from agent.logic.bundles.fitted_files import unpack_fitted
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded
from agent.wire.worker_settings import CodeSettings
from agent.workers.bundles.bundle_module import BundleModule
from agent.workers.bundles.package_path import add_packages
from agent.workers.runtime.control_channel import ControlChannel, refusal, unexpected
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.process_folder import make_process_folder
from agent.workers.runtime.request_state import GatewayConnection, open_connection
from agent.workers.sandbox.fail_safe_stdout import log_output
from agent.workers.sandbox.sandbox import confine, confine_further
from agent.workers.sandbox.system_call_filter import DENIED, UNCOUNTED

if TYPE_CHECKING:
    from agent.workers.python_models.code_model import CodeModel
    from agent.workers.python_models.model_to_model_calls import ModelCallClient
    from agent.workers.python_models.request_loop import CodeRequests

PREFIX = "atoll-code-"
"""Start of the name of each process's folder; the process id follows."""
PROVIDER = "python"
"""What runs the model, in the place of an execution provider."""
KEPT_FREE_BYTES = 128 << 20
"""Freed memory that the heap keeps for the next request, enough for the tensors of an image. With glibc's defaults,
their pages would be returned and fetched again, which takes longer than copying them. An idle process returns it.
"""


ModelType = Callable[[], "type[CodeModel]"]
"""Imports the class that runs the code; called when the sandbox is complete."""


def _code_model() -> "type[CodeModel]":
    from agent.workers.python_models.code_model import CodeModel  # noqa: PLC0415 - numpy

    return CodeModel


class CodeWorker:
    """Loads the model that the control process sends, and serves it to the gateways that are attached."""

    def __init__(self, control: ControlChannel, folder: Path, model_type: ModelType = _code_model) -> None:
        """``folder``: of this process, for the bundle's files."""
        self._control, self._folder, self._model_type = control, folder, model_type
        self._gateways: SimpleQueue[GatewayConnection] = SimpleQueue()

    def run(self) -> None:
        """Serve until the channel closes."""
        waiting: list[list[int]] = []
        for message, descriptors in self._control.messages():
            match message:
                case LoadModel():
                    try:
                        module = self._unpack(message, descriptors)
                    except (AtollError, OSError, MemoryError) as error:  # the disk may be full
                        self._control.send(refusal(message.key, error))
                    else:
                        self._serve(message, module, waiting)
                case AttachGateway():
                    waiting.append(descriptors)
                case _:
                    raise unexpected(message)

    def _serve(self, message: LoadModel, module: BundleModule, waiting: list[list[int]]) -> None:
        """Load the model and answer requests; never returns, as another thread ends the process."""
        requests = None
        try:
            requests = self._load(message, module, waiting)
        except (AtollError, MemoryError) as error:
            self._control.send(refusal(message.key, error, is_temporary=isinstance(error, Busy)))
        while True:
            link = self._gateways.get()
            if requests is not None:
                requests.serve(link)

    def _unpack(self, message: LoadModel, descriptors: list[int]) -> BundleModule:
        """Write the bundle's files, then give up the right to write."""
        source = Source.from_message(message, descriptors)
        bundle = parse_bundle(source.read(BUNDLE_BYTES_MAX))
        with source.mapped_weights() as blob:
            fitted = {} if blob is None else unpack_fitted(blob)
        module = BundleModule(bundle, self._folder, fitted)
        packages = (Path(message.packages),) if message.packages else ()
        for package in packages:
            add_packages(package)
        if gap := confine_further(read=(self._folder, *packages), write=()):
            raise LoadRefused("the code of models is not run at this site", why=f"it cannot be confined: {gap}")
        return module

    def _load(self, message: LoadModel, module: BundleModule, waiting: list[list[int]]) -> "CodeRequests":
        # numpy starts threads, which must be confined.
        from agent.workers.python_models.cancellation import Interruption  # noqa: PLC0415
        from agent.workers.python_models.model_to_model_calls import ModelCallClient  # noqa: PLC0415
        from agent.workers.python_models.request_loop import CodeRequests  # noqa: PLC0415
        from agent.workers.runtime.smoke_tests import check_golden  # noqa: PLC0415

        interruption = Interruption()
        calls = ModelCallClient(interruption.check)
        for descriptors in waiting:
            self._attach(calls, descriptors)
        self._control.handle_in_thread(partial(self._handle, calls))
        model = self._model_type()(module, message.name, message.version, calls, interruption)
        check_golden(model, message.golden)
        requests = CodeRequests(model, interruption, message.site)
        gc.collect()  # what is garbage when it is frozen would never be freed
        gc.freeze()  # the garbage collector need not search the libraries during requests
        loaded = ModelLoaded(
            key=message.key,
            providers=(PROVIDER,),
            metadata=model.signature.metadata().decode(),
            service_us=model.service_us,
        )
        self._control.send(loaded)
        return requests

    def _handle(self, calls: "ModelCallClient", message: object, descriptors: list[int]) -> None:
        if not isinstance(message, AttachGateway):
            raise unexpected(message)
        self._attach(calls, descriptors)

    def _attach(self, calls: "ModelCallClient", descriptors: list[int]) -> None:
        calls.attach(*open_connection(descriptors[2:]))
        self._gateways.put(GatewayConnection.for_one_request(descriptors[:2]))


def main(model_type: ModelType = _code_model) -> None:
    """Run until the control process closes the channel."""
    exit_with_parent()
    keep_free(KEPT_FREE_BYTES)
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    given = control.settings(CodeSettings)
    sys.stdout, sys.stderr = log_output(1), log_output(2)
    folder = make_process_folder(Path(given.folder or tempfile.gettempdir()), PREFIX)
    os.environ |= dict.fromkeys(POOL_VARIABLES, str(given.threads)) | dict.fromkeys(BLAS_VARIABLES, "1")
    os.environ |= {"HOME": str(folder), "TMPDIR": str(folder), "CUDA_VISIBLE_DEVICES": "-1"}
    # Libraries such as PyTorch look for a temporary folder when they are imported, and the search tries to write.
    tempfile.tempdir = os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(folder)
    os.environ |= {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
    os.environ["JOBLIB_MULTIPROCESSING"] = "0"  # an estimator with n_jobs would try to start processes
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    sandbox = confine(
        read=(Path(given.packages),) if given.packages else (),
        write=(folder,),
        memory_bytes=with_stacks(given.memory_bytes, given.threads),
        file_bytes_max=given.log_bytes or None,
        denied={**DENIED, **UNCOUNTED},
        may_narrow=True,
    )
    control.send_ready(f"Python {sys.version.split()[0]}", sandbox)
    CodeWorker(control, folder, model_type).run()


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads of the code may run.
    main()
    sys.stdout.flush()
    os._exit(0)

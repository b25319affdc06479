"""One loaded model: an ONNX Runtime session and its signature.

The providers in use are those of ``session.get_providers()``, not those that the build lists: onnxruntime-gpu
lists CUDA on machines without a GPU.
"""

import contextlib
import ctypes
import io
import math
import mmap
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np
import onnxruntime as ort

from agent.drivers.model_files.non_onnx_file_detection import advice, wrong_file_type
from agent.foundation.errors import Malformed, Refused, UsageError
from agent.foundation.memory_shortage import shortage_of
from agent.logic.serving.datatypes import DATATYPES, datatype_of_onnx
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.named.model_names import NOTE, fits
from agent.logic.serving.onnx.class_labels import labels_in
from agent.logic.serving.onnx.external_data import weights_file
from agent.logic.serving.request import InferRequest, WantedOutput
from agent.wire.membership_records import Device
from agent.workers.runtime.exceptions import LoadRefused, RunFailed, Terminated
from agent.workers.runtime.gpu_duties import DUTIES, lack_of_memory
from agent.workers.runtime.graph_assignment import RECORD_ASSIGNMENT, find_device
from agent.workers.runtime.plugin_providers import is_plugin, plugin_gpu
from agent.workers.runtime.provider_options import check_tensorrt_shapes, options_of, tensorrt_inputs
from agent.workers.runtime.tensors import Array, as_declared, numpy_type
from agent.workers.runtime.triton_classification import best_classes
from agent.workers.runtime.unrounded_values import with_unrounded_values
from agent.workers.runtime.unsigned_weights import with_unsigned_weights
from agent.workers.sandbox import cuda_libraries
from agent.workers.sandbox.library_errors import describe_error

CPU_PROVIDER = "CPUExecutionProvider"
CUDA_PROVIDER, TENSORRT_PROVIDER = "CUDAExecutionProvider", "TensorrtExecutionProvider"
RUNTIME = f"onnxruntime {ort.__version__}"
TENSORS_MAX = 256
"""Most inputs or outputs of a model."""
TIMED_RUNS, TIMING_S = 3, 0.1
"""Number and total time of timed runs at load; a slow model is timed once."""
WARM_UP_SIZES = (1, 8, 32, 64, 224)
"""Sizes tried for free dimensions until the model runs: image models refuse images of one pixel."""
WARM_UP_BYTES_MAX = 64 << 20
TRIAL_S_MAX = 60.0
"""Time limit of trial runs on the CPU: an endless loop must not block the loading of other models."""
TRIAL_ELSEWHERE_S_MAX = 900.0
"""The same on accelerators, some of which compile the model in the first run."""
GPU_THREADS_MAX = 4
"""CPU threads of a session on a GPU, which leaves them only a few small operators."""
NOTES_CHARS_MAX = 4096
"""Enough for a hundred labels. The gateway gets the notes of all models in one message."""

_OPTIONS = {CUDA_PROVIDER: {"arena_extend_strategy": "kSameAsRequested", "cudnn_conv_algo_search": "HEURISTIC"}}
"""Default provider options. Device memory grows by the requested size instead of doubling. ONNX Runtime keeps only
the cuDNN plan of a convolution's last shape, so each change of a batch's size plans again, even back to an earlier one.
``HEURISTIC`` does that fastest: ``EXHAUSTIVE`` times the candidates, and ``DEFAULT`` means cuDNN's slow fallback."""
_MEMORY_OPTIONS = {CUDA_PROVIDER: "gpu_mem_limit", TENSORRT_PROVIDER: "trt_max_workspace_size"}
"""Provider options that limit a session's device memory (TensorRT: its workspace)."""
_IN_A_NODE = "returned while running"
_MACHINE_FAULTS = ("CUDA", "CUDNN", "CUBLAS", "TensorRT", "TRT")
"""Words in the errors of failed nodes that mean a failing accelerator, whatever the input."""
_BFLOAT16 = 16
"""ONNX ``TensorProto.BFLOAT16``, which numpy cannot hold."""

ort.set_default_logger_severity(4)  # errors are raised as exceptions


class ModelSession:
    """A thread-safe ONNX Runtime session."""

    def __init__(
        self,
        model: bytes,
        name: str,
        version: str,
        providers: Sequence[str],
        *,
        gpu_memory_bytes: int = 0,
        threads_per_run: int = 1,
        weights: mmap.mmap | None = None,
        engine_cache: Mapping[str, str] = MappingProxyType({}),
        extensions: str = "",
    ) -> None:
        """Create the session and warm it up.

        Args:
            model: the ONNX file's bytes.
            name: of the model.
            version: of the model.
            providers: execution providers in order of preference.
            gpu_memory_bytes: 0: no limit.
            threads_per_run: CPU threads that compute one run together.
            weights: the external data file, if the model has one; ONNX Runtime copies what it needs.
            engine_cache: options of TensorRT's provider (``engine_cache.engine_options``).
            extensions: path of a library with more operators (``onnx_extensions``). A model with them gets
                no trial runs, because zeros may end the process.

        Raises:
            LoadRefused: not an ONNX model, other external data, unsupported types, a run without end, or a model
                without free dimensions that fails on zeros.
        """
        is_for_cpu = {CPU_PROVIDER}.issuperset(providers)
        options = _options(threads_per_run if is_for_cpu else min(threads_per_run, GPU_THREADS_MAX))
        add_weights(options, model, weights)
        if not is_for_cpu:
            options.add_session_config_entry(RECORD_ASSIGNMENT, "1")
        unrounded = with_unrounded_values(model)
        try:
            if extensions:
                options.register_custom_ops_library(extensions)
            self._session = ort.InferenceSession(
                with_unsigned_weights(unrounded, is_for_cpu=is_for_cpu),
                sess_options=options,
                providers=_choose(options, providers, gpu_memory_bytes, engine_cache, name),
                enable_fallback=0,  # it would silently change the provider, even while serving
            )
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            reason = describe_error(error, is_on_gpu=not is_for_cpu)
            raise LoadRefused(f"ONNX Runtime refuses the model: {reason}", mend=advice(str(error))) from None
        # It would keep the file for a change of providers, which doubles the memory of every model.
        self._session._model_bytes = None  # noqa: SLF001
        self.name, self.version = name, version
        self.providers: tuple[str, ...] = tuple(self._session.get_providers())
        self.uses_cuda = self.providers[0] in (CUDA_PROVIDER, TENSORRT_PROVIDER)
        self.device = Device.CPU if self.providers[0] == CPU_PROVIDER else find_device(self._session)
        self.computes_in_caller = self.providers[0] == CPU_PROVIDER and threads_per_run == 1
        """Whether the CPU time of the thread that calls ``run`` is all that a run costs."""
        self.needs_cpu = False
        """Set by ``open_session`` if a working GPU has no kernels for the model's work."""
        outputs = _specs(self._session.get_outputs(), "output")
        if unrounded is not model:
            outputs = (replace(outputs[0], datatype=DATATYPES["FP32"]),)
        self.signature = Signature(
            name=name,
            version=version,
            inputs=_specs(self._session.get_inputs(), "input"),
            outputs=outputs,
            notes=_notes(self._session),
        )
        if self.providers[0] == TENSORRT_PROVIDER:
            check_tensorrt_shapes(name, self.signature.inputs)
        self._labels: dict[int, str] | None = None
        """Read from the file's metadata when first needed."""
        self._has_bfloat16 = any(
            spec.datatype.name == "BF16" for spec in self.signature.inputs + self.signature.outputs
        )
        self._smallest: dict[str, Array] | None = None
        """The smallest inputs that the model takes; None if none worked, or on the CPU if no size is free."""
        self.service_us = 0 if extensions else self._warm_up()
        self.has_run = self.service_us > 0
        """Whether any input has worked."""

    def run(self, request: InferRequest, inputs: Sequence[Array], options: Any) -> list[Array]:
        """Run a request and return the requested outputs; ``options``: an ``ort.RunOptions``.

        Raises:
            UsageError: by ONNX Runtime's error, the model does not accept this input.
            RunFailed: the model failed.
            MemoryShortage: the run lacks memory.
            Terminated: ``options.terminate`` was set during the run.
        """
        found = self.run_named(request.output_names, dict(zip(request.input_names, inputs, strict=True)), options)
        # An output may be one of the inputs, which lie in the slot that the answer overwrites.
        for given in inputs:
            for index, array in enumerate(found):
                if np.may_share_memory(array, given):
                    found[index] = array.copy()
        return found

    def classified(self, scores: Array, wanted: WantedOutput) -> Array:
        """Return the top classes of an output as text."""
        if self._labels is None:
            self._labels = labels_in(self._session.get_modelmeta().custom_metadata_map)
        is_batch = self.signature.takes_batches
        return best_classes(as_declared(scores, wanted.spec.datatype), wanted.classes, self._labels, is_batch=is_batch)

    def run_named(self, names: list[str], feeds: dict[str, Array], options: Any) -> list[Array]:
        """Run the model on inputs by name; an output may share the memory of an input, or need ``as_declared``.

        Raises:
            UsageError, RunFailed, MemoryShortage, Terminated: as ``run``.
        """
        compute = self._run_values if self._has_bfloat16 else self._session.run
        found: list[Array]
        try:
            if self.uses_cuda:
                found = DUTIES.run(self, partial(compute, names, feeds, options))
            else:
                found = compute(names, feeds, options)
        except Exception as error:  # noqa: BLE001 - as above
            if options.terminate:
                raise Terminated("the run was stopped") from None
            if shortage_of(error):
                raise lack_of_memory(error) from None
            if self._is_caused_by_input(error, feeds):
                raise UsageError(f"model {self.name!r} does not take this input", why=describe_error(error)) from None
            raise RunFailed(f"model {self.name!r} failed on this input", why=describe_error(error)) from None
        self.has_run = True
        return found

    def on_device(self, array: Array) -> Any:
        """Return an input for many runs, in the memory of the device that computes. Each run would copy an array."""
        copy = partial(ort.OrtValue.ortvalue_from_numpy, array, "cuda" if self.uses_cuda else "cpu", 0)
        try:
            return DUTIES.run(self, copy) if self.uses_cuda else copy()
        except Exception as error:  # noqa: BLE001 - as above
            if shortage_of(error):
                raise lack_of_memory(error) from None
            raise RunFailed(f"model {self.name!r} failed on this input", why=describe_error(error)) from None

    def _is_caused_by_input(self, error: Exception, feeds: dict[str, Array]) -> bool:
        """Whether the input caused the error, judged by its type.

        Kernels report unsuitable shapes or values as ``INVALID_ARGUMENT``, ``FAIL`` or ``RUNTIME_EXCEPTION``.
        So a failing node is blamed on the input if the model has run on another input before, else on the
        model.
        """
        kind, text = type(error).__name__, str(error)
        if kind == "InvalidArgument" or any(getattr(feed, "size", None) == 0 for feed in feeds.values()):
            return True
        return (
            self.has_run
            and kind in ("Fail", "RuntimeException")
            and _IN_A_NODE in text
            and not any(word in text for word in _MACHINE_FAULTS)
        )

    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return all outputs of a trial run; errors are ONNX Runtime's own."""
        with self._trial() as options:
            found = self._run_all(feeds, options)
        return [as_declared(array, spec.datatype) for array, spec in zip(found, self.signature.outputs, strict=True)]

    def _run_all(self, feeds: dict[str, Array], options: Any) -> list[Array]:
        if self._has_bfloat16:
            return self._run_values([spec.name for spec in self.signature.outputs], feeds, options)
        found: list[Array] = self._session.run(None, feeds, options)
        return found

    def _run_values(self, names: list[str], feeds: dict[str, Array], options: Any) -> list[Array]:
        """Run a model with BF16 tensors, which numpy does not support."""
        types = {spec.name: spec.datatype for spec in self.signature.inputs + self.signature.outputs}
        values = {
            name: ort.OrtValue.ortvalue_from_numpy_with_onnx_type(array, _BFLOAT16)
            if types[name].name == "BF16"
            else ort.OrtValue.ortvalue_from_numpy(array)
            for name, array in feeds.items()
        }
        found = self._session.run_with_ort_values(names, values, options)
        return [
            _bits(value) if types[name].name == "BF16" else value.numpy().copy()
            for name, value in zip(names, found, strict=True)
        ]

    @property
    def runtime_session(self) -> Any:
        """ONNX Runtime's own object."""
        return self._session

    @property
    def keeps_memory(self) -> bool:
        """Whether memory for large inputs may be kept for the next run.

        It may if ``shrink`` can return the memory, or if its size is always the same.
        """
        is_fixed = all(FREE not in spec.shape for spec in self.signature.inputs)
        return is_fixed or self._smallest is not None

    def shrink(self) -> None:
        """Return the memory that large inputs have left, by a run on the smallest ones.

        The arena shrinks after a run that fails, too, so on a GPU any zeros will do.
        """
        with contextlib.suppress(Exception):
            feeds = self._smallest
            if feeds is None and self.uses_cuda:
                feeds = next(zero_inputs(trial_specs(self)), None)
            if feeds is not None:
                with self._trial(is_shrinking=True) as options:
                    self._run_all(feeds, options)

    def _warm_up(self) -> int:
        """Run on zeros until it works, then time it: microseconds, 0 if it never ran."""
        specs = self.signature.inputs
        is_fixed = all(FREE not in spec.shape for spec in specs)
        reason = "its inputs are too large"
        with self._trial() as options:
            for feeds in zero_inputs(trial_specs(self)):
                try:
                    self._run_all(feeds, options)
                    self._smallest = None if is_fixed and not self.uses_cuda else feeds
                    return _fastest_us(partial(self._run_all, feeds, options))
                except Exception as error:  # noqa: BLE001 - as above
                    reason = describe_error(error, is_on_gpu=self.uses_cuda)
                if options.terminate:
                    raise LoadRefused(f"the model does not end on zeros within {self._trial_s:g} s")
        if is_fixed:
            raise LoadRefused(f"the model does not run on zeros: {reason}")
        return 0

    @property
    def _trial_s(self) -> float:
        return TRIAL_S_MAX if self.providers[0] == CPU_PROVIDER else TRIAL_ELSEWHERE_S_MAX

    @contextlib.contextmanager
    def _trial(self, *, is_shrinking: bool = False) -> Iterator[Any]:
        """Return options for trial runs, which are stopped after ``_trial_s`` in total."""
        options = run_options(is_shrinking=is_shrinking, uses_cuda=self.uses_cuda)
        timer = threading.Timer(self._trial_s, setattr, (options, "terminate", True))
        timer.daemon = True
        timer.start()
        try:
            yield options
        finally:
            timer.cancel()
            if self.uses_cuda:
                DUTIES.end_if_broken()
                if not is_shrinking:
                    DUTIES.used(self)


def run_options(*, is_shrinking: bool = False, uses_cuda: bool = False) -> Any:
    """Return the options of one run.

    Args:
        is_shrinking: return the arena's free memory to the system after the run. The next large run is then a
            quarter slower.
        uses_cuda: the session has an arena on the GPU, too.
    """
    options = ort.RunOptions()
    options.log_severity_level = 4
    if is_shrinking:
        options.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0;gpu:0" if uses_cuda else "cpu:0")
    return options


def add_weights(options: Any, model: bytes, weights: mmap.mmap | None) -> None:
    """Add the model's external data file to the options of its session, if it has one.

    Raises:
        LoadRefused: not an ONNX model, other external data, or the external data file is missing.
    """
    try:
        needed = weights_file(model)
    except (Malformed, Refused) as error:
        if (mistaken := wrong_file_type(io.BytesIO(model))) is not None:
            raise LoadRefused(f"the file is no ONNX model: it is {mistaken.kind}", mend=mistaken.mend) from None
        raise LoadRefused(str(error)) from None
    if needed is None:
        return
    if weights is None:
        raise LoadRefused(
            f"the model has its weights in an external data file, {needed.name!r:.80}, that was not published",
            mend="push both with atoll model push, which finds the external data file beside the graph",
        )
    options.add_external_initializers_from_files_in_memory([needed.name], [weights], [len(weights)])


def _options(threads_per_run: int) -> Any:
    """Let threads sleep between runs: the default uses a whole core at 20 requests a second."""
    options = ort.SessionOptions()
    options.intra_op_num_threads = threads_per_run
    options.inter_op_num_threads = 1
    options.execution_mode = ort.ExecutionMode.ORT_SEQUENTIAL
    options.log_severity_level = 4
    # Threads that compute one run together wait for each other by spinning, but not for the next run.
    is_spinning = str(int(threads_per_run > 1))
    options.add_session_config_entry("session.intra_op.allow_spinning", is_spinning)
    options.add_session_config_entry("session.force_spinning_stop", is_spinning)
    options.add_session_config_entry("session.inter_op.allow_spinning", "0")
    return options


def trial_session(model: bytes, provider: str) -> Any:
    """Return a plain session with this provider; errors are ONNX Runtime's own."""
    options = _options(1)
    chosen = _choose(options, (provider,), 0, {})
    session = ort.InferenceSession(model, sess_options=options, providers=chosen, enable_fallback=0)
    if session.get_providers()[0] != provider:
        raise LoadRefused("ONNX Runtime does not load this provider")
    return session


def _choose(
    options: Any, wanted: Sequence[str], gpu_memory_bytes: int, engine_cache: Mapping[str, str], model: str = ""
) -> list[str | tuple[str, dict[str, str]]] | None:
    """Return ``session_providers``; None for a plugin, which is chosen by its device in ``options``."""
    if wanted and is_plugin(wanted[0]):
        options.add_provider_for_devices([plugin_gpu(wanted[0])], {})
        return None
    return session_providers(wanted, gpu_memory_bytes, engine_cache, model)


def session_providers(
    wanted: Sequence[str], gpu_memory_bytes: int, engine_cache: Mapping[str, str], model: str = ""
) -> list[str | tuple[str, dict[str, str]]]:
    """Return the available providers in the wanted order, with options; the CPU is always last.

    CUDA follows TensorRT, for the operators that TensorRT does not have.
    """
    names = list(wanted)
    if TENSORRT_PROVIDER in names:
        names.insert(names.index(TENSORRT_PROVIDER) + 1, CUDA_PROVIDER)
    built = set(ort.get_available_providers()) - {CPU_PROVIDER}
    chosen: list[str | tuple[str, dict[str, str]]] = []
    for name in dict.fromkeys(provider for provider in names if provider in built):
        options = dict(_OPTIONS.get(name, {}))
        if name in _MEMORY_OPTIONS:
            cuda_libraries.load()
            if gpu_memory_bytes:
                options[_MEMORY_OPTIONS[name]] = str(gpu_memory_bytes)
        if name == TENSORRT_PROVIDER:
            options |= engine_cache
        if model and name in _MEMORY_OPTIONS:  # a wrong option must not fail the trial of the device itself
            options |= options_of(model, for_tensorrt=name == TENSORRT_PROVIDER)
        chosen.append((name, options))
    return [*chosen, CPU_PROVIDER]


def _specs(arguments: Sequence[Any], role: str) -> tuple[TensorSpec, ...]:
    if len(arguments) > TENSORS_MAX:
        raise LoadRefused(f"the model has {len(arguments)} {role}s", why=f"the limit is {TENSORS_MAX}")
    specs = []
    for argument in arguments:
        datatype = datatype_of_onnx(argument.type)
        if datatype is None:
            raise LoadRefused(
                f"{role} {argument.name!r} is a {argument.type}",
                why="the Open Inference Protocol has no such type",
                mend=advice(argument.type),
            )
        shape = tuple(
            dimension if isinstance(dimension, int) and dimension >= 0 else FREE for dimension in argument.shape
        )
        specs.append(TensorSpec(argument.name, datatype, shape))
    return tuple(specs)


def _notes(session: Any) -> tuple[tuple[str, str], ...]:
    """Return what the exporter stored in the file, without the longest texts if it is too much."""
    try:
        stored: dict[str, str] = session.get_modelmeta().custom_metadata_map
    except UnicodeDecodeError:
        return ()
    notes, left = [], NOTES_CHARS_MAX
    if fits(names := stored.get(NOTE, "")) and names:  # the gateway converts requests with it
        notes.append((NOTE, names))
    stored = {key: text for key, text in stored.items() if key != NOTE}
    for key, text in sorted(stored.items(), key=lambda pair: len(pair[0]) + len(pair[1])):
        left -= len(key) + len(text)
        if left < 0:
            break
        notes.append((key, text))
    return tuple(sorted(notes))


def trial_specs(session: ModelSession) -> Sequence[TensorSpec]:
    """Return the inputs for trial runs, within the shapes that the provider takes."""
    name, inputs = session.signature.name, session.signature.inputs
    return tensorrt_inputs(name, inputs) if session.providers[0] == TENSORRT_PROVIDER else inputs


def zero_inputs(specs: Sequence[TensorSpec]) -> Iterator[dict[str, Array]]:
    """Yield inputs of zeros with one row for each of ``WARM_UP_SIZES``, up to ``WARM_UP_BYTES_MAX``."""
    is_fixed = all(FREE not in spec.shape for spec in specs)
    for size in WARM_UP_SIZES[:1] if is_fixed else WARM_UP_SIZES:
        feeds, total = {}, 0
        for spec in specs:
            shape = [size if dimension == FREE else dimension for dimension in spec.shape]
            if shape and spec.shape[0] == FREE:
                shape[0] = 1  # the batch, by convention
            total += math.prod(shape) * max(spec.datatype.element_bytes, 16)
            if total > WARM_UP_BYTES_MAX:
                return
            zero = "" if spec.datatype.kind == "bytes" else 0
            feeds[spec.name] = np.full(shape, zero, numpy_type(spec.datatype))
        yield feeds


def _bits(value: Any) -> Array:
    """Copy the bits of a BF16 tensor."""
    shape = value.shape()
    count = math.prod(shape)
    bits = (ctypes.c_uint16 * count).from_address(value.data_ptr()) if count else ()
    return np.array(bits, dtype="<u2").reshape(shape)


def _fastest_us(run: Callable[[], object]) -> int:
    """Return the duration of the fastest of a few runs, microseconds.

    Other requests may slow down a single run, and a model that seems slow has its first requests refused.
    """
    best_s, until = math.inf, time.perf_counter() + TIMING_S
    for _ in range(TIMED_RUNS):
        begun = time.perf_counter()
        run()
        now = time.perf_counter()
        best_s = min(best_s, now - begun)
        if now >= until:
            break
    return max(1, round(best_s * 1e6))

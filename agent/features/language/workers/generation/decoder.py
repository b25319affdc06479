"""Runs a decoder in ONNX Runtime, with a cache of keys and values for several requests.

The graph is one that ``onnxruntime-genai``'s model builder writes: ``GroupQueryAttention`` with its cache as inputs and
outputs. All inputs and outputs of the cache point into one memory with a row for each request, and ONNX Runtime writes
new keys and values there in place.

On a GPU the cache stays there; only tokens and scores cross.
"""

import mmap
import os
import re
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

# ONNX Runtime's other attention takes twice as long for a single query. It would need less memory for many at once,
# which ``agent.features.language.workers.generation.schedule.PIECE_MAX`` limits.
os.environ["ORT_GQA_DISABLE_FLASH_ATTENTION"] = "1"

import numpy as np
import numpy.typing as npt
import onnxruntime as ort

from agent.features.language.logic.attention_window import BEYOND_WINDOW, attention_window
from agent.features.language.workers.generation.gpu_cache import GpuCache
from agent.features.language.workers.generation.gpu_cache_pool import GpuCachePool
from agent.features.language.workers.generation.kv_cache_storage import CacheMemory, page_tokens
from agent.features.language.workers.generation.schedule import GPU_PIECE_MAX, PIECE_MAX
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.features.language.workers.idle_cores import IdleCores
from agent.logic.serving.onnx.graph import Unreadable
from agent.logic.serving.onnx.half_attention import ATTENTION, with_half_attention
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError
from agent.logic.serving.token_cost import ANSWER_TOKENS, PROMPT_TOKENS
from agent.wire.membership_records import Device
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.runtime.graph_assignment import RECORD_ASSIGNMENT, find_heavy_elsewhere
from agent.workers.runtime.session import CPU_PROVIDER, GPU_THREADS_MAX, add_weights, run_options, session_providers
from agent.workers.runtime.unsigned_weights import with_unsigned_weights
from agent.workers.sandbox.library_errors import describe_error

CONTEXT_MIN = 512
"""Fewer tokens for prompt and answer together are of no use."""
SPIN_US = 1000
"""Threads wait this long for more work before they sleep: longer than it takes to choose a token."""
FOLDED_BYTES_MAX = 16 << 30
"""The largest matrix that is widened once, when it is loaded. Beyond ONNX Runtime's own limit of 1 GiB, a matrix would
be widened for each token.
"""

_PAST = re.compile(r"past_key_values\.\d+\.(key|value)")
_TYPES: dict[str, np.dtype[Any]] = {"tensor(float)": np.dtype(np.float32), "tensor(float16)": np.dtype(np.float16)}
_OTHER_INPUTS = frozenset({"input_ids", "attention_mask", "position_ids"})

Tensor = npt.NDArray[Any]


class Decoder:
    """A session and its cache; used by one thread, except for ``shrink``."""

    def __init__(
        self,
        model: bytes,
        weights: mmap.mmap | None,
        *,
        context_max: int,
        head_size: int,
        rows: int,
        threads: int,
        cache_bytes: int,
        gpu: GpuMemory | None = None,
        gpu_cache_bytes: int | None = None,
        has_half_products: bool = False,
        spins: bool = False,
    ) -> None:
        """Load the model.

        Args:
            model: the graph's file.
            weights: the external data file, if there is one.
            context_max: most tokens of prompt and answer together that the model was trained for.
            head_size: width of each key and value, which the graph leaves open.
            rows: most requests that the cache holds; fewer if there is not enough memory for so many short ones.
            threads: for each run.
            cache_bytes: memory for all texts together, which limits the longest one, too.
            gpu: where to run it; None: on the CPU.
            gpu_cache_bytes: replaces ``cache_bytes`` for the texts on that GPU; 0: only the GPU's size limits them.
            has_half_products: whether a GPU multiplies by the weights in float16, which is faster and has a smaller
                range.
            spins: whether its threads spin between operators, which is faster but needs ``share_cores`` on a busy
                machine.

        Raises:
            LoadRefused: this loop cannot run the model; says why.
        """
        window = _attention_window(model)
        self._gpu = gpu
        self._with_cores: Callable[[], AbstractContextManager[None]] = nullcontext
        self.provider = CPU_PROVIDER if gpu is None else gpu.provider
        self.device = Device.CPU if gpu is None else Device.GPU
        if gpu is not None:
            model = _for_gpu(model, has_half_products=has_half_products)
        self._session = _session(model, weights, threads, gpu, spins=spins)
        self.cache_bytes = cache_bytes
        """Memory for all texts on the device that computes."""
        if gpu is not None:
            model_bytes = len(model) + (0 if weights is None else len(weights))
            share_bytes = gpu.text_bytes(model_bytes)
            limit_bytes = cache_bytes if gpu_cache_bytes is None else gpu_cache_bytes
            self.cache_bytes = min(share_bytes, limit_bytes or share_bytes)
        heads = self._read_inputs()
        self.token_bytes = len(self._past) * heads * head_size * self._dtype.itemsize
        """Memory of one token in the cache."""
        self.page_tokens = page_tokens(head_size, self._dtype)
        """Texts take memory in steps of this many tokens."""
        self.host_tokens_max = cache_bytes // self.token_bytes
        """Most tokens in the host's memory."""
        self.tokens_max = self.cache_bytes // self.token_bytes // self.page_tokens * self.page_tokens
        """Most tokens of all texts together."""
        self.context = min(context_max, window or context_max, self.tokens_max)
        """Most tokens of prompt and answer together."""
        if self.context < CONTEXT_MIN:
            raise LoadRefused(
                f"only {self.context} tokens of prompt and response could be served",
                why=f"the model takes {context_max}, its attention reaches {window or context_max} back, and the memory"
                f" for texts suffices for {self.tokens_max}",
                mend="raise serving.text_memory_bytes" if self.tokens_max < CONTEXT_MIN else "",
            )
        self.rows = min(rows, self.tokens_max // (PROMPT_TOKENS + ANSWER_TOKENS))
        """Most requests at once."""
        self.pool = None if gpu is None else self._gpu_memory(gpu, heads, head_size)
        self.cache: CacheMemory | GpuCache = self._memory(heads, head_size) if self.pool is None else self.pool.cache
        logits = next(output for output in self._session.get_outputs() if output.name == "logits")
        self._is_last_only, self.vocabulary = logits.shape[1] == 1, logits.shape[2]
        if logits.type not in _TYPES or not isinstance(self.vocabulary, int):
            raise LoadRefused(f"the decoder's scores are a {logits.type} for {self.vocabulary} tokens")
        self.piece_max = GPU_PIECE_MAX if gpu is not None and self._is_last_only else PIECE_MAX
        """Most tokens of a prompt in one run."""
        self._scores = np.empty(0, _TYPES[logits.type])
        """Memory for scores, which would take longer to allocate for each token than to fill."""
        self._bindings: dict[tuple[int, int], Any] = {}
        self._options = ort.RunOptions()
        self._running = threading.Lock()

    def _read_inputs(self) -> int:
        """Check the graph's inputs and note their form; return the number of the cache's heads."""
        inputs = {spec.name: spec for spec in self._session.get_inputs()}
        self._past: list[str] = [name for name in inputs if _PAST.fullmatch(name)]
        if others := inputs.keys() - {*self._past} - _OTHER_INPUTS:
            raise LoadRefused(
                f"the decoder has an input {min(others)!r:.80}",
                why="only models whose whole state is the keys and values of attention can be served",
            )
        kinds = {(inputs[name].type, inputs[name].shape[1]) for name in self._past}
        if len(kinds) != 1:
            raise LoadRefused("the decoder's layers have caches of different shapes, or it has none")
        ((kind, heads),) = kinds
        if kind not in _TYPES or not isinstance(heads, int):
            raise LoadRefused(f"the decoder's cache is a {kind} with {heads} heads")
        self._has_positions = "position_ids" in inputs
        self._dtype: np.dtype[Any] = _TYPES[kind]
        return heads

    def share_cores(self, threads: int) -> None:
        """From now on, use only as many of ``threads`` as have a core.

        The decoder must then last as long as its process.
        """
        self._with_cores = IdleCores(self._session, threads).run

    def _memory(self, heads: int, head_size: int) -> CacheMemory:
        """Reserve the cache, with fewer ``rows`` if the address space is too small."""
        while True:
            try:
                return CacheMemory(len(self._past), self.rows, heads, self.context, head_size, self._dtype)
            except MemoryError:
                if self.rows == 1:
                    raise
                self.rows //= 2

    def _gpu_memory(self, gpu: GpuMemory, heads: int, head_size: int) -> GpuCachePool:
        # The session's own memory, so that one limit holds for all of it.
        create = self._session.create_ortvalue_from_shape_and_type
        dtype = self._dtype
        largest = len(self._past), self.rows, heads, self.context, head_size
        return GpuCachePool(gpu, lambda shape: create(shape, dtype, gpu.device), largest, dtype, self.tokens_max)

    def arrange(self, texts: int, longest: int) -> None:
        """As ``GpuCachePool.arrange``."""
        assert self.pool is not None
        self.pool.arrange(texts, longest)
        self.cache = self.pool.cache
        self._bindings.clear()
        self.shrink()  # a pool that has grown leaves its former memory

    def shrink(self) -> None:
        """Return the GPU's memory that runs have left, by a run on one token."""
        assert self.pool is not None
        with suppress(Exception):
            binding = self._bind_cache(self.pool.scratch, 0, 1)
            self._bind_tokens(binding, np.zeros((1, 1), np.int64), [0])
            binding.bind_output("logits", "cpu")
            self._run_alone(binding, run_options(is_shrinking=True, uses_cuda=self.provider != CPU_PROVIDER))

    def run(self, tokens: npt.NDArray[np.int64], first: int, cached: Sequence[int]) -> Tensor:
        """Return the scores of the next token after the last one of each request; the next run overwrites them.

        Args:
            tokens: shape (requests, n), the next tokens of each.
            first: the row of the first request; the others follow it.
            cached: number of tokens in the cache of each, to which these are added.
        """
        rows, count = tokens.shape
        binding = self._bindings.get((first, rows))
        if binding is None:  # all tokens with the same requests use the same one
            binding = self._bindings[first, rows] = self._bind_cache(self.cache, first, rows)
        size = rows * (1 if self._is_last_only else count) * self.vocabulary
        if self._scores.size < size:
            self._scores = np.empty(size, self._scores.dtype)
        scores = self._scores[:size].reshape(rows, -1, self.vocabulary)
        # Asking the binding for its outputs would make an object for each layer's cache.
        binding.bind_output("logits", "cpu", 0, scores.dtype, scores.shape, scores.ctypes.data)

        def compute() -> None:
            self._bind_tokens(binding, tokens, cached)  # this allocates on the GPU, too
            with self._with_cores():
                self._run_alone(binding, self._options)

        if self._gpu is None:
            compute()
        else:
            DUTIES.run(self, compute)
        found: Tensor = scores[:, -1].astype(np.float32, copy=False)
        if self._gpu is not None and not np.isfinite(found).all():
            raise RunFailed("the model's numbers exceed the range of float16 on the GPU")
        return found

    def _run_alone(self, binding: Any, options: Any) -> None:
        with self._running:
            self._session.run_with_iobinding(binding, options)

    def _bind_tokens(self, binding: Any, tokens: npt.NDArray[np.int64], cached: Sequence[int]) -> None:
        count = tokens.shape[1]
        ends = np.array(cached)[:, None] + count
        places = np.arange(ends.max())
        binding.bind_cpu_input("input_ids", tokens)
        binding.bind_cpu_input("attention_mask", (places < ends).astype(np.int64))
        if self._has_positions:
            binding.bind_cpu_input("position_ids", ends - count + np.arange(count))

    def _bind_cache(self, cache: CacheMemory | GpuCache, first: int, rows: int) -> Any:
        binding = self._session.io_binding()
        for layer, name in enumerate(self._past):
            place = cache.place(layer, first, rows)
            binding.bind_input(name, *place)
            binding.bind_output(name.replace("past_key_values", "present"), *place)
        return binding


def _attention_window(model: bytes) -> int:
    """Return the window to which texts are limited; 0: none.

    Raises:
        LoadRefused: the cache of some attention cannot be written in place.
    """
    try:
        window = attention_window(model)
    except Unreadable as error:
        raise LoadRefused("the decoder's graph cannot be read", why=str(error)) from None
    if window is None:
        raise LoadRefused(
            f"the decoder has no {ATTENTION}",
            why="other attention would copy the whole cache for each token",
            mend="convert it with atoll model push DIR",
        )
    return window if window and BEYOND_WINDOW not in read_notes(model) else 0


def _for_gpu(model: bytes, *, has_half_products: bool) -> bytes:
    try:
        return with_half_attention(model, has_half_products=has_half_products)
    except DecodeError as error:
        raise LoadRefused("the decoder's graph cannot be read", why=str(error)) from None


def _check_gpu(session: Any, provider: str) -> None:
    """Refuse a session that computes on the CPU, or would copy the cache there for each token."""
    if session.get_providers()[0] != provider:
        raise LoadRefused(f"ONNX Runtime fell back to {session.get_providers()[0]} silently")
    if not hasattr(session, "create_ortvalue_from_shape_and_type"):
        raise LoadRefused(f"ONNX Runtime {ort.__version__} is too old", mend="install 1.30 or newer")
    if missing := find_heavy_elsewhere(session, provider):
        raise LoadRefused(f"it has no {' and no '.join(missing)} for this model")


def _session(model: bytes, weights: mmap.mmap | None, threads: int, gpu: GpuMemory | None, *, spins: bool) -> Any:
    options = ort.SessionOptions()
    options.intra_op_num_threads = threads if gpu is None else min(threads, GPU_THREADS_MAX)
    options.log_severity_level = 4
    options.add_session_config_entry("session.intra_op.allow_spinning", str(int(spins)))
    options.add_session_config_entry("session.intra_op.spin_duration_us", str(SPIN_US))
    folded = "optimization.constant_folding_max_output_size_in_bytes"
    options.add_session_config_entry(folded, str(FOLDED_BYTES_MAX))
    add_weights(options, model, weights)
    providers: Sequence[Any] = [CPU_PROVIDER]
    if gpu is not None:
        options.add_session_config_entry(RECORD_ASSIGNMENT, "1")
        # Without this, each piece of a prompt unpacks all weights first. It has no effect on float32.
        options.add_session_config_entry("ep.cuda.fpa_intb_gemm", "1")
        providers = session_providers([gpu.provider], gpu.bytes_max, {})
    try:
        model = with_unsigned_weights(model, is_for_cpu=gpu is None)
        session = ort.InferenceSession(model, options, providers=providers, enable_fallback=0)
    except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        reason = describe_error(error, is_on_gpu=gpu is not None)
        raise LoadRefused(f"ONNX Runtime refuses the model: {reason}") from None
    if gpu is not None:
        _check_gpu(session, gpu.provider)
    return session

"""Decides whether a language model runs on the GPU: only if its answers agree with the CPU's.

As for other models (``agent.workers.onnx.providers``), a wrong driver or kernel must not give wrong answers, and an
operator hears why a GPU is not used.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from agent.features.language.workers.encoders.encoder import Encoder, Tokens
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.schedule import Move
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.foundation.memory_shortage import shortage_of
from agent.workers.onnx.answer_comparison import DIFFERENCE_MAX as ENCODER_DIFFERENCE_MAX
from agent.workers.onnx.providers import missing_library, unusable
from agent.workers.runtime.gpu_duties import DUTIES
from agent.workers.sandbox.library_errors import describe_error

DIFFERENCE_MAX = 0.2
"""Largest allowed difference between scores, relative to their spread. With weights of 4 bits, the CPU's own ways to
compute differ by 0.07, and a text of which one token is missing by 0.4.
"""
TOKENS = 40
ENCODER_TOKENS = 9
"""Every encoder takes at least this many tokens."""
REASON_CHARS_MAX = 600

Model = TypeVar("Model")
Scores = npt.NDArray[np.float32]


def open_model(
    build: Callable[[GpuMemory | None], Model],
    differ: Callable[[Model, Model], str],
    wanted: Sequence[str],
    gpu: GpuMemory,
    build_faster: Callable[[GpuMemory], Model] | None = None,
) -> tuple[Model, tuple[str, ...]]:
    """Load a decoder or an encoder; return it, and why it does not run on the GPU although it should.

    Args:
        build: loads it on a GPU, or on the CPU.
        differ: ``decoders_differ`` or ``encoders_differ``.
        wanted: execution providers in order of preference.
        gpu: the one to use.
        build_faster: loads it there in a way that is tried first, and that does not suit every model.

    Raises:
        LoadRefused: the model does not load on the CPU either.
    """
    on_cpu = build(None)
    if gpu.provider not in wanted:
        return on_cpu, ()
    if why := unusable(gpu.provider):
        return on_cpu, (f"{gpu.provider}: {why}",)
    for way in filter(None, (build_faster, build)):
        try:
            why = differ(on_gpu := way(gpu), on_cpu)
            if not why:
                return on_gpu, ()
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            DUTIES.end_if_broken()
            missing = "" if shortage_of(error) else missing_library(gpu.provider)
            why = missing or describe_error(error, is_on_gpu=True)
        on_gpu = on_cpu  # frees the GPU's memory for the next way
    return on_cpu, (f"{gpu.provider}: {why[:REASON_CHARS_MAX]}",)


def encoders_differ(on_gpu: Encoder, on_cpu: Encoder) -> str:
    """Describe how the answers on the GPU differ from those on the CPU; empty if they agree."""
    # Every vocabulary has these tokens.
    texts = [Tokens(range(1, length), (0,) * (length - 1)) for length in (4, ENCODER_TOKENS)]
    found, expected = on_gpu.run(texts), on_cpu.run(texts)
    difference = np.abs(found - expected).max() / np.abs(expected).max()
    if difference <= ENCODER_DIFFERENCE_MAX:
        return ""
    return f"its predictions differ from the CPU's by {difference:.2g} of the largest number"


def decoders_differ(on_gpu: Decoder, on_cpu: Decoder) -> str:
    """Describe how the scores on the GPU differ from those on the CPU; empty if they agree."""
    rows = min(on_gpu.rows, on_cpu.rows, 2)
    difference = _difference(_scores(on_gpu, rows), _scores(on_cpu, rows))
    if difference <= DIFFERENCE_MAX:
        return ""
    return f"its scores differ from the CPU's by {difference:.2g} of their spread"


def _scores(model: Decoder, rows: int) -> Scores:
    """Return scores that depend on every cache operation.

    A text is read in pieces, put aside, and continued beside another text.
    """
    text, other = np.random.default_rng(21).integers(0, model.vocabulary, (2, 1, TOKENS))
    half, cache = TOKENS // 2, model.cache
    found = [model.run(text[:, :half], 0, [0]).copy()]
    found.append(model.run(text[:, half:-1], 0, [half]).copy())
    kept = cache.taken(0, TOKENS - 1)
    kept.copy(0, cache, 0, TOKENS - 1)  # type: ignore[arg-type]  # both are of the same kind
    if rows == 1:
        found.append(model.run(text[:, -1:], 0, [TOKENS - 1]).copy())
    else:
        found.append(model.run(other[:, :half], 1, [0]).copy())
        cache.exchange(Move(0, 1, TOKENS - 1, half))
        last = np.array([other[0, half : half + 1], text[0, -1:]])
        found.append(model.run(last, 0, [half, TOKENS - 1]).copy())
    for row in range(rows):
        cache.clear(row)
    return np.concatenate(found)


def _difference(found: Scores, expected: Scores) -> float:
    """Return the largest difference of any scores, relative to how much they differ among each other."""
    found, expected = (logits - logits.mean(1, keepdims=True) for logits in (found, expected))
    apart = np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)
    return float(apart.max())

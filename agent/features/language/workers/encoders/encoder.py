"""Runs an encoder like BERT in ONNX Runtime, and makes vectors or scores of what it returns.

What follows the encoder is that of sentence-transformers: the vectors of the tokens are pooled, projected and
normalized, or a score gets its activation function.

Source: UKPLab/sentence-transformers ``sentence_transformer/modules/pooling.py``, ``base/modules/dense.py``,
``cross_encoder/model.py``.
"""

import json
import math
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from agent.features.language.workers.convert.decoder_weights import safetensors
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.features.language.workers.idle_cores import IdleCores
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import ModelSession, run_options

NOTE: Final = "atoll.language.encoder"
"""Key of ``EncoderSettings`` in the file's metadata; a decoder has none."""
NOISE_MAX = 1e-4
"""Allowed difference of an answer when texts run together, relative to its largest number: sums in another order change
the last bits. Models whose numbers are quantized while they run exceed it.
"""
LENGTH_MIN = np.float32(1e-12)
"""As in PyTorch: a vector of zeros stays one."""

Floats: TypeAlias = npt.NDArray[np.floating[Any]]
Mask: TypeAlias = npt.NDArray[np.int64]
"""1 for each token of a text, 0 for those that pad it."""


@dataclass(frozen=True, slots=True)
class Tokens:
    """A text, or a pair of texts, as the model takes it."""

    ids: Sequence[int]
    types: Sequence[int]
    """0 for the first text, 1 for the second."""
    skipped: int = 0
    """Number of first tokens that pooling leaves out."""


@dataclass(frozen=True, slots=True)
class EncoderSettings:
    """What the folder of the model says beside its parameters (``agent.features.language.cli.encoder_settings``)."""

    task: str
    """``embedding`` or ``rerank``."""
    context: int
    """Most tokens of a text."""
    pad: int
    """Token that fills up shorter texts."""
    is_lowercase: bool = False
    """Whether texts are converted to lower case first."""
    prompt: str = ""
    """Stands before every text."""
    pooling: tuple[str, ...] = ("mean",)
    """Keys of ``POOLING``; the results are concatenated."""
    is_normalized: bool = False
    dimensions: tuple[int, ...] | None = ()
    """Lengths to which vectors may be cut; None: any."""
    is_sigmoid: bool = True
    """Whether scores are mapped to 0 to 1."""
    query_prompt: str = ""
    """Stands before the query, and not before the documents."""
    skips_prompt: bool = False
    """Whether pooling leaves out the tokens of ``prompt``."""
    after_pooling: tuple[Mapping[str, Any], ...] = ()
    """Dense layers, each with ``weights`` (safetensors in base64), ``activation`` and ``has_residual``; an empty one
    normalizes.
    """
    truncated: int | None = None
    """Length to which vectors are cut at the very end, without being normalized again."""


def read_settings(notes: Mapping[str, str]) -> EncoderSettings:
    """Return the settings from the file's metadata.

    Raises:
        LoadRefused: they are of another release, or malformed.
    """
    try:
        given: Any = {
            name: tuple(value) if isinstance(value, list) else value for name, value in json.loads(notes[NOTE]).items()
        }
        found = EncoderSettings(**given)
        if found.task in (EMBED, RERANK) and POOLING.keys() >= {*found.pooling}:
            return found
    except (AttributeError, TypeError, ValueError):
        pass
    raise LoadRefused("the encoder's settings cannot be read", mend="push the directory that it was made from")


class Encoder:
    """Runs the model on tokens; used by one thread."""

    def __init__(self, session: ModelSession, settings: EncoderSettings, gpu: GpuMemory | None = None) -> None:
        """Check that the model takes and gives what an encoder does, and runs on ``gpu``, if that is given.

        Raises:
            LoadRefused: it does not; says why.
        """
        self._session = session
        self._settings = settings
        self.device = session.device
        self._with_cores: Callable[[], AbstractContextManager[None]] = nullcontext
        self.provider = session.providers[0]
        if gpu is not None and self.provider != gpu.provider:
            raise LoadRefused(f"ONNX Runtime fell back to {self.provider} silently")
        signature = session.signature
        self._inputs = {spec.name for spec in signature.inputs}
        if others := self._inputs - {"input_ids", "attention_mask", "token_type_ids"}:
            raise LoadRefused(f"the encoder has an input {min(others)!r:.80}")
        # The vectors of all tokens, or one score for each text.
        rank = 3 if settings.task == EMBED else 2
        found = [spec.name for spec in signature.outputs if len(spec.shape) == rank]
        if not found:
            raise LoadRefused(f"the encoder has no output with {rank} dimensions")
        self._output = found[0]
        try:
            self._steps = [_dense(**step) if step else _normalized for step in settings.after_pooling]
            self.width = len(self.finished(self.run([Tokens((0,), (0,))])[0], None))
        except (LookupError, TypeError, ValueError) as error:
            raise LoadRefused("the encoder's Dense layers do not fit", why=str(error)) from None
        """Length of the vectors."""

    def share_cores(self, threads: int) -> None:
        """As ``Decoder.share_cores``."""
        self._with_cores = IdleCores(self._session.runtime_session, threads, keeps_spinning=False).run

    def run(self, texts: Sequence[Tokens], options: Any = None) -> Floats:
        """Return a vector for each text, or its score as a vector of one number.

        Raises:
            UsageError, RunFailed, Terminated: as ``ModelSession.run``.
        """
        shape = len(texts), max(len(text.ids) for text in texts)
        ids = np.full(shape, self._settings.pad, np.int64)
        mask, types = np.zeros(shape, np.int64), np.zeros(shape, np.int64)
        for row, text in enumerate(texts):
            length = len(text.ids)
            ids[row, :length], mask[row, :length], types[row, :length] = text.ids, 1, text.types
        given = {"input_ids": ids, "attention_mask": mask, "token_type_ids": types}
        feeds = {name: given[name] for name in self._inputs}
        with self._with_cores():
            (output,) = self._session.run_named([self._output], feeds, options or run_options())
            return self.answers(output.astype(np.float32, copy=False), texts)

    def answers(self, output: Floats, texts: Sequence[Tokens]) -> Floats:
        """Return what ``run`` makes of the model's output."""
        if self._settings.task != EMBED:
            return _sigmoid(output) if self._settings.is_sigmoid else output
        mask = np.zeros(output.shape[:2], np.int64)
        for row, text in enumerate(texts):
            mask[row, min(text.skipped, len(text.ids) - 1) : len(text.ids)] = 1
        found = np.concatenate([POOLING[mode](output, mask) for mode in self._settings.pooling], 1)
        for step in self._steps:
            found = step(found)
        return found

    def check_dimensions(self, wanted: int | None) -> None:
        """Check that vectors may have this length; None: their own.

        Raises:
            UsageError: says which lengths they may have.
        """
        allowed = self._settings.dimensions
        is_cut = allowed is None and wanted is not None and wanted < self.width
        if not is_cut and wanted not in (None, self.width, *(allowed or ())):
            sizes = [*map(str, allowed or ()), f"{'up to ' if allowed is None else ''}{self.width}"]
            raise UsageError(f"dimensions is {wanted}, and vectors of this model have {' or '.join(sizes)}")

    def finished(self, vector: Floats, dimensions: int | None) -> Floats:
        """Return the vector, cut to the wanted length, and normalized if the model's are."""
        if dimensions not in (None, self._settings.truncated):
            vector = vector[:dimensions]
        found = _normalized(vector) if self._settings.is_normalized else vector
        return found[: self._settings.truncated]

    def differs_together(self, one: Tokens, longer: Tokens) -> bool:
        """Whether the answer for a text changes when it is padded and runs beside a longer one."""
        alone, together = self.run([one])[0], self.run([one, longer])[0]
        return bool(np.abs(alone - together).max() > NOISE_MAX * np.abs(alone).max())


def _normalized(vectors: Floats) -> Floats:
    lengths = np.linalg.norm(vectors, axis=-1, keepdims=True)
    found: Floats = vectors / np.maximum(lengths, LENGTH_MIN)
    return found


def _sigmoid(x: Floats) -> Floats:
    found: Floats = np.exp(-np.logaddexp(0, -x))
    return found


def _dense(weights: str, activation: str, *, has_residual: bool) -> Callable[[Floats], Floats]:
    tensors = {name: read() for name, read in safetensors(b64decode(weights)).items()}
    matrix, bias = tensors["linear.weight"], tensors.get("linear.bias", np.float32(0))
    residual, activate = tensors.get("residual.weight"), _ACTIVATIONS[activation]

    def layer(x: Floats) -> Floats:
        found = activate(x @ matrix.T + bias)
        return found + (x if residual is None else x @ residual.T) if has_residual else found

    return layer


_ACTIVATIONS: Final[Mapping[str, Callable[[Floats], Floats]]] = {
    "Identity": lambda x: x,
    "Tanh": np.tanh,
    "ReLU": lambda x: np.maximum(x, 0),
    "GELU": lambda x: x / 2 * (1 + np.vectorize(math.erf, [np.float32])(x / math.sqrt(2))),
    "Sigmoid": _sigmoid,
}


def _mean(found: Floats, mask: Mask) -> Floats:
    return _sum(found, mask) / _lengths(mask)


def _sum(found: Floats, weights: Mask) -> Floats:
    total: Floats = np.einsum("btd,bt->bd", found, weights.astype(np.float32))
    return total


def _lengths(mask: Mask) -> Floats:
    found: Floats = mask.sum(1, keepdims=True, dtype=np.float32)
    return found


def _weighted_mean(found: Floats, mask: Mask) -> Floats:
    return _mean(found, mask * np.arange(1, mask.shape[1] + 1))


POOLING: Final[Mapping[str, Callable[[Floats, Mask], Floats]]] = {
    "cls": lambda found, mask: found[np.arange(len(mask)), mask.argmax(1)],
    "max": lambda found, mask: np.where(mask[..., None], found, -np.inf).max(1),
    "mean": _mean,
    "mean_sqrt_len_tokens": lambda found, mask: _sum(found, mask) / np.sqrt(_lengths(mask)),
    "weightedmean": _weighted_mean,
    "lasttoken": lambda found, mask: found[np.arange(len(mask)), mask.cumsum(1).argmax(1)],
}
"""How the vectors of a text's tokens become one, by sentence-transformers' names."""

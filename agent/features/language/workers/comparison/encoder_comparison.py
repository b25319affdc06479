"""Compares the vectors or scores of a converted encoder with those of sentence-transformers.

Where only transformers is installed, that runs the encoder, and what follows it is not compared.
"""

import json
import mmap
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer

from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.language.workers.comparison.conversion_findings import (
    SAFELY,
    TEXTS,
    ComparisonRequest,
    NotCompared,
    Wrong,
    require_memory,
)
from agent.features.language.workers.encoders.encoder import Encoder, EncoderSettings, Floats, Tokens, read_settings
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.logic.serving.language_tasks import EMBED
from agent.logic.serving.onnx.external_data import weights_file
from agent.workers.runtime.session import ModelSession

DISTANCE_MAX: Final = 0.02
"""Allowed difference relative to the length of a vector. The same weights as float16 cause about 0.002."""
QUANTIZED_DISTANCE_MAX: Final = 0.35
"""The allowed difference for a folder whose own ONNX file has weights of 8 bits or fewer: a cosine of 0.94."""
_QUANTIZED: Final = (b"QuantizeLinear", b"DequantizeLinear", b"MatMulInteger", b"MatMulNBits")
_WEIGHTS: Final = {"use_safetensors": True, "dtype": torch.float32, "attn_implementation": "eager"}


def compare_encoder(order: ComparisonRequest) -> str:
    """Return how well the tokens and answers agree.

    Raises:
        Wrong: they do not.
        NotCompared: the original cannot be run.
    """
    notes = order.notes
    folder, settings = Path(order.source, order.transformer), read_settings(notes)
    files = weight_files(folder)
    if json.loads((folder / "config.json").read_bytes()).get("auto_map"):
        raise NotCompared("that would run code from its directory")
    graph = Path(order.graph)
    # The original as float32, and the converted model with a copy while it loads.
    require_memory(4 * sum(file.stat().st_size for file in files))
    content = graph.read_bytes()
    encoder = Encoder(ModelSession(content, "", "", (), weights=mapped_weights(graph, content)), settings)
    tokenizer, is_embedding = EncoderTokenizer(notes, settings), settings.task == EMBED
    # A character may take several tokens, and no text is cut off.
    query, *texts = (sample[: settings.context // 8] for sample in ("Where is my parcel?", *TEXTS))
    tokens = tokenizer.texts(texts) if is_embedding else tokenizer.pairs(query, texts)
    found = np.stack([encoder.finished(encoder.run([encoded])[0], None) for encoded in tokens])
    if find_spec("sentence_transformers"):
        name, inputs = "sentence-transformers", texts if is_embedding else [(query, sample) for sample in texts]
        ids, expected = _of_sentence_transformers(order.source, settings, inputs)
    else:
        first = (
            [settings.prompt + sample for sample in texts]
            if is_embedding
            else [settings.query_prompt + query] * len(texts)
        )
        original = AutoTokenizer.from_pretrained(folder, **SAFELY)
        name, ids = "transformers", original(first, None if is_embedding else texts)["input_ids"]
        expected = _of_transformers(folder, settings, encoder, tokens)
    for text, encoded, other in zip(texts, tokens, ids, strict=True):
        if list(encoded.ids) != other:
            raise Wrong(f"{text!r:.40} has the tokens {encoded.ids[:12]}, and {name} gives {other[:12]}")
    if found.shape != expected.shape:
        raise Wrong(f"its responses have {found.shape[1]} numbers, and those of {name} {expected.shape[1]}")
    if not is_embedding:  # all scores as one vector
        found, expected = (_logits(output, settings).T for output in (found, expected))
    lengths = np.maximum(np.linalg.norm(expected, axis=1), 1e-3)
    apart = (np.linalg.norm(found - expected, axis=1) / lengths).max()
    said = f"its {'vectors' if is_embedding else 'scores'} differ by {apart:.2g} of their size"
    is_quantized = any(operator in content for operator in _QUANTIZED)
    if not apart <= (QUANTIZED_DISTANCE_MAX if is_quantized else DISTANCE_MAX):  # NaN fails too
        raise Wrong(f"{said} from those of {name}")
    return f"compared with {name}: the same token ids, and {said}"


def mapped_weights(graph: Path, content: bytes) -> mmap.mmap | None:
    """Return the external data file of a graph, if it has one."""
    if (needed := weights_file(content)) is None:
        return None
    with graph.with_name(needed.name).open("rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def _logits(scores: Floats, settings: EncoderSettings) -> Floats:
    """Undo the sigmoid, which would hide differences."""
    shares = np.clip(scores, 1e-5, 1 - 1e-5)
    found: Floats = np.log(shares / (1 - shares)) if settings.is_sigmoid else scores
    return found


def _of_sentence_transformers(
    folder: str, settings: EncoderSettings, inputs: Sequence[Any]
) -> tuple[list[list[int]], Floats]:
    """Return the tokens and the answers."""
    from sentence_transformers import CrossEncoder, SentenceTransformer  # noqa: PLC0415 - optional

    kind = SentenceTransformer if settings.task == EMBED else CrossEncoder
    model = kind(folder, device="cpu", model_kwargs=dict(_WEIGHTS), **SAFELY)
    run = model.encode if settings.task == EMBED else model.predict
    prompt = model.prompts.get(model.default_prompt_name)
    ids = [model.preprocess([text], prompt=prompt)["input_ids"][0].tolist() for text in inputs]
    return ids, run(inputs, batch_size=1).reshape(len(inputs), -1)


def _of_transformers(folder: Path, settings: EncoderSettings, encoder: Encoder, texts: Sequence[Tokens]) -> Floats:
    kind = AutoModel if settings.task == EMBED else AutoModelForSequenceClassification
    model, found = kind.from_pretrained(folder, **_WEIGHTS, **SAFELY), []
    for text in texts:
        types = {"token_type_ids": torch.tensor([text.types])} if any(text.types) else {}
        with torch.no_grad():
            output = model(input_ids=torch.tensor([text.ids]), **types)[0].numpy()
        found.append(encoder.finished(encoder.answers(output, [text])[0], None))
    return np.stack(found)

"""Writes an embedding model with weights of 8 bits, and compares its vectors with those of the exact one."""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import onnx
import onnx_ir
import torch
from onnxscript.version_converter import convert_version
from transformers import AutoConfig, AutoModel

from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.language.logic.encoder_request import Truncation
from agent.features.language.workers.comparison.conversion_findings import SAFELY, TEXTS
from agent.features.language.workers.comparison.encoder_comparison import mapped_weights
from agent.features.language.workers.encoders.encoder import Encoder, read_settings
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.features.pipelines.workers.export.conversion import GRAPH, write_graphs
from agent.features.pipelines.workers.export.int8 import OPSET_MIN, round_graph
from agent.features.pipelines.workers.export.original import Unsupported, load_model
from agent.features.pipelines.workers.export.packed_texts import (
    MODEL_TYPES,
    accept_padded_texts,
    can_pack,
    packed_graph,
)
from agent.workers.runtime.session import ModelSession

COSINE_MIN: Final = 0.995
"""Between the vectors of a text with 8 and with 32 bits. MiniLM has about 0.998."""
_SHORT_TEXTS: Final = (
    "invoice",
    "red running shoes size 42",
    "How do I reset my password?",
    "Pump 7 vibrates at 1,450 rpm since its bearing was replaced.",
    "The patient reports chest pain and shortness of breath after mild exercise.",
    "Either party may end this agreement with thirty days' written notice.",
    "Terrible service, cold food, never again!",
    "Die Lieferung ist gestern beschädigt angekommen.",
    "¿A qué hora abre la tienda los domingos?",
    *TEXTS,
)
TRIED_TEXTS: Final = (*_SHORT_TEXTS, " ".join(_SHORT_TEXTS))


def round_embeddings(source: Path, exact: Path, target: Path) -> None:
    """Write ``GRAPH`` and its weights into ``target``, from the folder of transformers or else from the exact graph.

    Raises:
        Unsupported: there is nothing to round.
    """
    if (model := _packed(source)) is None:
        model = _loaded(exact)
    if not round_graph(model):
        raise Unsupported("it has no large matrix in float32")
    write_graphs([model], {}, target)


def _loaded(graph: Path) -> Any:
    model = onnx_ir.from_proto(onnx.load_model_from_string(content := graph.read_bytes()))
    if (weights := mapped_weights(graph, content)) is not None:  # onnx_ir refuses the links of Hugging Face's cache
        for value in model.graph.initializers.values():
            if isinstance(tensor := value.const_value, onnx_ir.ExternalTensor):
                numbers = np.frombuffer(weights, tensor.dtype.numpy(), tensor.size, tensor.offset or 0)
                value.const_value = onnx_ir.tensor(numbers.reshape(tensor.shape.numpy()), name=value.name)
    if model.opset_imports[""] < OPSET_MIN:
        convert_version(model, OPSET_MIN, fallback=True)
    return model


def _packed(source: Path) -> Any:
    """Export the model so that it spends no time on padding; None if it is not like BERT, or has only a graph."""
    config = json.loads((source / "config.json").read_bytes())
    is_known = config.get("model_type") in MODEL_TYPES and not config.get("auto_map")
    if not (is_known and weight_files(source) and can_pack(AutoConfig.from_pretrained(source, **SAFELY))):
        return None
    has_pooler = config["model_type"] not in ("distilbert", "electra")
    model = load_model(AutoModel, source, **({"add_pooling_layer": False} if has_pooler else {}))
    example = {"input_ids": torch.arange(10, 26)[None]}
    if getattr(model.config, "type_vocab_size", 0) > 1:
        example["token_type_ids"] = torch.zeros_like(example["input_ids"])
    packed = packed_graph(model, example, ["last_hidden_state"], is_classifier=False)
    accept_padded_texts(packed)
    return packed


def compare_vectors(exact: Path, rounded: Path, notes: Mapping[str, str]) -> str:
    """Return a sentence that says how far the vectors of two graphs agree.

    Raises:
        Unsupported: not far enough.
    """
    settings = read_settings(notes)
    texts = EncoderTokenizer(notes, settings).texts(TRIED_TEXTS, Truncation())

    def directions(graph: Path) -> Any:
        content = graph.read_bytes()
        encoder = Encoder(ModelSession(content, "", "", (), weights=mapped_weights(graph, content)), settings)
        vectors = np.stack([encoder.finished(encoder.run([text])[0], None) for text in texts])
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    cosine = (directions(exact) * directions(rounded)).sum(1).min()
    if not cosine >= COSINE_MIN:  # NaN fails too
        raise Unsupported(f"a vector has a cosine of {cosine:.4f} with that of fp32, and the limit is {COSINE_MIN}")
    return f"with int8: the vectors of {len(texts)} texts have a cosine of at least {cosine:.4f} with those of fp32"


def run(source: str, exact: str) -> str:
    """Round into the working folder, for ``confined_converter``; compare if the standard input has notes in JSON."""
    notes = json.load(sys.stdin.buffer)
    try:
        round_embeddings(Path(source), Path(exact), Path.cwd())
        return compare_vectors(Path(exact), Path(GRAPH), notes) if notes else ""
    except Unsupported as error:
        sys.exit(str(error))

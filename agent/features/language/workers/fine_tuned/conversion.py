"""Converts a job's merged text generator."""

import io
import json
import tempfile
from collections.abc import Mapping
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from agent.features.language.logic.decoder_metadata import TokenizerFiles, decoder_notes
from agent.features.language.workers.comparison.conversion_findings import Wrong
from agent.features.language.workers.comparison.decoder_comparison import compare_prompts
from agent.features.language.workers.convert import decoder_export, tokenizer_export
from agent.features.language.workers.convert.graph_writer import DATA
from agent.features.language.workers.convert.weight_rounding import BLOCK
from agent.foundation.errors import AtollError
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.workers.training.hugging_face.fine_tuned import FineTuned

_ANY_SIZES = {"context_length": 1 << 16, "decoder": {"head_size": 64}}
"""For a trial of the tokenizer, which has no graph."""


def choose_precision(config: Mapping[str, Any]) -> str:
    """Return 8 bits, or 16 if the rows of some matrix cannot be divided into the blocks that 8 bits need."""
    hidden, heads = config["hidden_size"], config["num_attention_heads"]
    widths = hidden, config["intermediate_size"], heads * (config.get("head_dim") or hidden // heads)
    return "fp16" if any(width % BLOCK for width in widths) else "int8"


def convert_generator(merged: Path, converted: Path) -> tuple[bytes, Path]:
    """Return the graph with its notes, and the file of the weights."""
    with redirect_stdout(io.StringIO()):  # its progress
        decoder_export.main(merged, converted, choose_precision(_json(merged / "config.json")))
    graph = (converted / "model.onnx").read_bytes()
    notes = _make_notes(merged, converted, graph, _json(converted / "genai_config.json")["model"])
    return graph + encoded_notes(notes), converted / DATA


def try_tokenizer(model: FineTuned) -> str:
    """Convert all but the weights, and load it as a site would; return why that fails, or an empty string."""
    with tempfile.TemporaryDirectory() as scratch, redirect_stdout(io.StringIO()):
        merged, converted = Path(scratch, "merged"), Path(scratch, "converted")
        try:
            model.save_without_weights(merged)
            _make_notes(merged, converted, b"", _ANY_SIZES)
        except (AtollError, ValueError, Wrong) as error:
            return f"sites cannot serve it with its tokenizer: {error}"
    return ""


def _make_notes(merged: Path, converted: Path, graph: bytes, sizes: Mapping[str, Any]) -> dict[str, str]:
    """Convert the tokenizer, and check that sites tokenize as transformers does."""
    tokenizer_export.export(merged, converted)
    tokenizer = AutoTokenizer.from_pretrained(converted, trust_remote_code=False)
    templates = tokenizer.chat_template
    files = TokenizerFiles(
        _json(converted / "tokenizer.json"),
        {name: token for name, token in tokenizer.special_tokens_map.items() if isinstance(token, str)},
        templates if isinstance(templates, dict) else {"default": templates or ""},
    )
    notes = decoder_notes(
        graph,
        sizes,
        files,
        _json(merged / "config.json"),
        _json(merged / "generation_config.json"),
        source="the base",
        is_own=True,
        warn=print,
    )
    compare_prompts(notes, tokenizer)
    return notes


def _json(path: Path) -> Any:
    return json.loads(path.read_bytes())

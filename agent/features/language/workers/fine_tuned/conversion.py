"""Converts a job's merged text generator."""

import io
import json
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from agent.features.language.logic.decoder_metadata import TokenizerFiles, decoder_notes
from agent.features.language.workers.comparison.decoder_comparison import compare_prompts
from agent.features.language.workers.convert import decoder_export, tokenizer_export
from agent.features.language.workers.convert.graph_writer import DATA
from agent.logic.serving.onnx.metadata_props import encoded_notes


def convert_generator(merged: Path, converted: Path) -> tuple[bytes, Path]:
    """Return the graph with its notes, and the file of the weights."""
    with redirect_stdout(io.StringIO()):  # its progress
        decoder_export.main(merged, converted)
    tokenizer_export.export(merged, converted)
    tokenizer = AutoTokenizer.from_pretrained(converted, trust_remote_code=False)
    templates = tokenizer.chat_template
    files = TokenizerFiles(
        _json(converted / "tokenizer.json"),
        {name: token for name, token in tokenizer.special_tokens_map.items() if isinstance(token, str)},
        templates if isinstance(templates, dict) else {"default": templates or ""},
    )
    graph = (converted / "model.onnx").read_bytes()
    notes = decoder_notes(
        graph,
        _json(converted / "genai_config.json")["model"],
        files,
        _json(merged / "config.json"),
        _json(merged / "generation_config.json"),
        source="the base",
        is_own=True,
        warn=print,
    )
    compare_prompts(notes, tokenizer)
    return graph + encoded_notes(notes), converted / DATA


def _json(path: Path) -> Any:
    return json.loads(path.read_bytes())

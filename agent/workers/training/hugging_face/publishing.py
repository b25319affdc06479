"""Converts a job's merged model into one file, with the converters of ``atoll model push``.

See ``agent.drivers.model_files.joined_files``.
"""

import io
import json
import logging
import tempfile
import warnings
from collections.abc import Mapping
from contextlib import redirect_stdout
from pathlib import Path
from types import MappingProxyType
from typing import Any

from agent.drivers.model_files.joined_files import append_graph
from agent.features.language.logic.decoder_notes import TokenizerFiles, decoder_notes
from agent.features.language.workers.convert import decoder_export, tokenizer_export
from agent.features.language.workers.convert.graph_writer import DATA
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.logic.training.code_report_filter import NOT_EXPORTED
from agent.workers.training.hugging_face.fine_tuned import FineTuned, explained


def write_published(model: FineTuned, kind: str, file: Path, notes: Mapping[str, str] = MappingProxyType({})) -> None:
    """Write the file that sites serve, with further ``notes``.

    Raises:
        AttemptFailed: the model cannot be merged or converted, or sites would not tokenize as transformers does.
    """
    with tempfile.TemporaryDirectory(dir=file.parent) as scratch:
        merged, converted = Path(scratch, "merged"), Path(scratch, "converted")
        model.save(merged)
        with explained(NOT_EXPORTED):
            task = "object-detection" if model.is_detector else "text-classification"
            graph = _generator(merged, converted) if kind == "language" else _pipeline(task, merged, converted)
        append_graph(converted / DATA, graph + encoded_notes(notes))
        (converted / DATA).replace(file)


def _generator(merged: Path, converted: Path) -> bytes:
    from transformers import AutoTokenizer  # noqa: PLC0415 - the job brings it

    from agent.features.language.workers.comparison.decoder_comparison import compare_prompts  # noqa: PLC0415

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
    return graph + encoded_notes(notes)


def _pipeline(task: str, merged: Path, converted: Path) -> bytes:
    from agent.features.pipelines.workers.export import conversion  # noqa: PLC0415 - it needs transformers

    converted.mkdir()
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the exporter warns about its own code
        original = conversion.convert(task, merged, converted)
    conversion.compare(original, conversion.load_converted(converted))
    return (converted / conversion.GRAPH).read_bytes()


def _json(path: Path) -> Any:
    return json.loads(path.read_bytes())

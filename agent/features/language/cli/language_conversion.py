"""Converts a language model from Hugging Face's format, or a GGUF file, into the files of a model that sites can serve.

``agent.features.language.workers.convert.decoder_export`` makes the graph, and onnxruntime-genai's model builder does
it for models that are not like Llama; either in a process of its own. Tokenizer, chat template and limits are added to
the graph's file, so that a site needs nothing else
(``agent.features.language.workers.generation.tokenizer_and_chat_template``).
"""

import contextlib
import io
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from agent.cli.models.folder_files import architecture_of, checked_weights, config_if_any, read_json
from agent.cli.models.formats.model_format import NotConverted
from agent.cli.models.model_files import GRAPH_BYTES_MAX, ModelFile
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note, show_activity
from agent.drivers.model_files.non_onnx_file_detection import GENERATORS
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import INSTALLATION, missing_extra
from agent.drivers.system.file_descriptors import open_without_link
from agent.drivers.system.short_process import Outcome
from agent.features.language.cli.conversion_check import compare, not_compared
from agent.features.language.cli.tokenizer_files import read_tokenizer
from agent.features.language.logic.decoder_metadata import decoder_notes
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.wire.limits import BLOB_BYTES_MAX

EXPORTER = "agent.features.language.workers.convert.decoder_export"
BUILDER = "agent.features.language.workers.convert.model_builder"
PACKAGES = ("onnxruntime_genai", "transformers", "torch", "onnx_ir")
LLAMA_PACKAGES = ("onnx", "transformers")
"""Enough for a directory with a model that is like Llama; transformers builds its tokenizer."""
DEFAULT_PRECISION_BYTES_MAX = 16 << 30
"""A larger model gets 4 bits unless its precision is given, so that it fits a GPU of 24 GB, and older sites take it."""
PRECISION = "int8"
"""The default precision. With 4 bits, a small model chooses a different token than its original one time in six."""
OTHER_ARCHITECTURE = 3
"""Exit status with which the exporter leaves a model to the model builder."""
_ELSEWHERE = "run it in vLLM, Ollama or llama.cpp, and push it with --upstream"
BAR_CHARS = 20
_GOLDEN_REQUEST = {
    "prompt": "Is it so?",
    "temperature": 0,
    "response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": {"const": "yes"}}},
}
GOLDEN = json.dumps(
    {
        "inputs": [{"name": "request", "datatype": "BYTES", "shape": [1], "data": [json.dumps(_GOLDEN_REQUEST)]}],
        "outputs": [
            {
                "name": "response",
                "datatype": "BYTES",
                "shape": [1],
                "data": [json.dumps({"text": '"yes"', "finish_reason": "stop"})],
            }
        ],
    }
)
"""Golden question for a version without one. Only a site that generates text can answer it, so older ones, which would
serve the bare decoder, refuse the model. Its only possible answer does not depend on the processor."""

_MAY_GENERATE = ("ForConditionalGeneration", "ChatGLMModel")
"""Name endings of further architectures that the model builder lists; most of these models also take pictures."""
_LAYER = re.compile(r"Reading layer (\d+)(?: of (\d+))?")
_SHARE = re.compile(r"Progress: \[.*\] +(\d+)")


def failure_of(done: Outcome) -> type[UsageError]:
    """Return the error for a failed converter. A lack of memory, disk or time says nothing about the model."""
    is_of_machine = done.status != 1 or any(words in done.reason for words in ("memory is short", "No space left"))
    return UsageError if is_of_machine else NotConverted


def is_language_model(path: Path) -> bool:
    """Whether this is a folder with a text generator, in Hugging Face's format or from the model builder."""
    if not path.is_dir():
        return False
    if (path / "genai_config.json").is_file():
        return True
    return is_generator(config_if_any(path)) and any(path.glob("*.safetensors"))


def is_generator(config: dict[str, Any]) -> bool:
    """Whether a ``config.json`` is that of a model which continues a text."""
    architecture = architecture_of(config)
    return architecture.endswith(GENERATORS) or (
        architecture.endswith(_MAY_GENERATE) and not config.get("is_encoder_decoder")
    )


@contextlib.contextmanager
def converted(
    path: Path, report: Callable[[str], None] | None = None, precision: str | None = None
) -> Iterator[tuple[ModelFile, ...]]:
    """Convert a folder or a file, and open the files to publish.

    With ``report``, the result is compared with the original, and it gets a line about that.

    Raises:
        UsageError: the packages for that are missing, or the model cannot be converted; says why.
    """
    if (path / "genai_config.json").is_file():
        if precision is not None:
            raise UsageError(
                f"--precision does nothing for {path}",
                why="the model builder has converted it already",
                mend="leave it out, or push the original model's directory",
            )
        with _opened(path, path, _notes(path, path)) as files:
            if report is not None:
                report(not_compared("the directory has only what the model builder has made of it"))
            yield files
        return
    # The model builder takes over the 4 bits of GPTQ and AWQ.
    is_default = precision is None
    precision = precision or ("int4" if config_if_any(path).get("quantization_config") else PRECISION)
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        is_own, built = _convert(path, Path(made), precision), Path(made, "model")
        if is_default and precision != "int4" and _weights_bytes(built) > DEFAULT_PRECISION_BYTES_MAX:
            note(f"atoll: it is too large with {precision}, so it gets int4")
            shutil.rmtree(built)
            precision = "int4"
            _convert(path, Path(made), precision)
        if (length := _weights_bytes(built)) > BLOB_BYTES_MAX:
            raise UsageError(
                f"{path} is too large with {precision}",
                why=f"it has {length:,} bytes, and a model has at most {BLOB_BYTES_MAX:,}",
                mend="choose a lower --precision, or push a GGUF file in parts",
            )
        notes = _notes(built, built if path.is_file() else path, is_own=is_own)
        if report is not None and path.is_file():
            report(not_compared("transformers does not read GGUF files as llama.cpp does"))
        elif report is not None:
            report(
                compare(path, built / "model.onnx", notes, mend=_ELSEWHERE, is_own_rounding=is_own, precision=precision)
            )
        with _opened(built, path, notes) as files:
            yield files


def _weights_bytes(built: Path) -> int:
    return sum(file.stat().st_size for file in built.glob("model.onnx.data"))


def _convert(path: Path, folder: Path, precision: str) -> bool:
    """Write ``model`` into the folder: in seconds if the model is like Llama, otherwise with the model builder.

    Returns:
        Whether it is like Llama.
    """
    if path.is_dir():
        checked_weights(path)
    require_converter(path, ("onnx", "gguf") if path.is_file() else LLAMA_PACKAGES)
    done = _run(EXPORTER, path, folder, precision)
    if not done.failure:
        return True
    if path.is_file() or done.status != OTHER_ARCHITECTURE:
        first = (
            "push the original model's Hugging Face directory"
            if path.is_file()
            else "check that its files belong together"
        )
        raise UsageError(f"{path} cannot be converted", why=clean(done.reason), mend=f"{first}; or {_ELSEWHERE}")
    require_converter(path, PACKAGES, clean(done.reason))
    shutil.rmtree(folder / "model", ignore_errors=True)
    done = _run(BUILDER, path, folder, precision)
    if done.failure:
        architecture = clean(architecture_of(config_if_any(path)))
        raise failure_of(done)(
            f"{path} cannot be converted",
            why=f"onnxruntime-genai's model builder fails on its architecture {architecture}: {clean(done.reason)}",
            mend=f"use a model like Llama, Mistral, Qwen, Phi-3 or Gemma; or {_ELSEWHERE}",
        )
    return False


def require_converter(path: Path, packages: Sequence[str], reason: str = "") -> None:
    """Raise ``UsageError`` if packages for a conversion are missing; ``reason``: why the model is not like Llama."""
    if missing := [name for name in packages if find_spec(name) is None]:
        raise missing_extra(
            INSTALLATION.converter_extra(missing),
            missing,
            f"{path} has to be converted first, which is not possible here",
            reason=reason and f"it is not like Llama ({reason})",
            mend="{}; sites that only serve the model do not need it",
        )


def _run(module: str, path: Path, folder: Path, precision: str) -> Outcome:
    """Run a converter and show its progress."""
    layers = config_if_any(path).get("num_hidden_layers") or 0

    def watch(printed: bytes) -> None:
        for line in printed.decode(errors="replace").splitlines():
            if found := _LAYER.match(line):
                done, total = int(found[1]), int(found[2] or layers)
                _show_progress(done / max(total, 1), f"layer {done + 1} of {total}")
            elif found := _SHARE.match(line):
                _show_progress(int(found[1]) / 100, f"{found[1]} % of the weights are quantized")

    _show_progress(0, "")
    outcome = run_converter(module, path, folder / "model", precision, folder=folder, watch=watch)
    show_activity("", is_transient=True)
    return outcome


def _show_progress(share: float, text: str) -> None:
    """Draw a progress bar in the place of the one before.

    It has no path, since only a line that fits can be overwritten.
    """
    bar = ("#" * round(min(share, 1) * BAR_CHARS)).ljust(BAR_CHARS, ".")
    show_activity(f"atoll: converting [{bar}] {text}", is_transient=True)


@contextlib.contextmanager
def _opened(built: Path, source: Path, notes: Mapping[str, str]) -> Iterator[tuple[ModelFile, ...]]:
    """Open a converted model, with the notes that a site needs."""
    content = (built / "model.onnx").read_bytes() + encoded_notes(notes)
    files = [ModelFile(f"{source}, converted", io.BytesIO(content), len(content))]
    weights = built / "model.onnx.data"
    with contextlib.ExitStack() as opening:
        if weights.is_file():
            opened = opening.enter_context(os.fdopen(open_without_link(weights), "rb"))
            files.append(ModelFile(str(weights), opened, weights.stat().st_size))
        yield tuple(files)


def _notes(built: Path, source: Path, *, is_own: bool = False) -> Mapping[str, str]:
    """Return tokenizer, chat template and limits.

    ``agent.features.language.workers.generation.tokenizer_and_chat_template`` reads them.
    """
    graph = built / "model.onnx"
    if not graph.is_file() or graph.stat().st_size > GRAPH_BYTES_MAX:
        raise UsageError(f"{built} has no model.onnx of at most {GRAPH_BYTES_MAX} bytes")
    model = read_json(built / "genai_config.json").get("model", {})
    if not {"context_length", "decoder"} <= model.keys():
        raise UsageError(f"{built} has no genai_config.json that describes a model")
    files = read_tokenizer(source)
    generation, original = (read_json(source / name) for name in ("generation_config.json", "config.json"))
    return decoder_notes(
        graph.read_bytes(),
        model,
        files,
        original,
        generation,
        source=str(source),
        is_own=is_own,
        warn=lambda text: note(f"atoll: {text}"),
    )

"""Converts a language model from Hugging Face's format, or a GGUF file, into the files of a model that sites can serve.

``agent.workers.decoder_export`` makes the graph, with weights of 4 bits, and onnxruntime-genai's model builder does it for
models that are not like Llama; either in a process of its own. Tokenizer, chat template and limits are added to the graph's
file, so that a site needs nothing else (``agent.workers.tokenizer_and_chat_template``).
"""

import contextlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO

from agent.cli.model_files import GRAPH_BYTES_MAX, ModelFile
from agent.cli.output import clean
from agent.cli.text_files import unreadable
from agent.cli.tokenizer_files import read_tokenizer
from agent.drivers.python_command import module_command, without_python_settings
from agent.foundation.errors import UsageError
from agent.serving.non_onnx_file_detection import GENERATORS, wrong_file_type
from agent.serving.onnx_metadata_props import encoded_notes
from agent.serving.text_request import Sampling, read_text_request

EXPORTER = "agent.workers.decoder_export"
BUILDER = "onnxruntime_genai.models.builder"
PACKAGES = ("onnxruntime_genai", "transformers", "torch", "onnx_ir")
OPTIONS = (
    "accuracy_level=4", "block_size=32", "algo_config=rtn", "prune_lm_head=true", "hf_remote=false", "hf_token=false",
)  # fmt: skip
"""Multiply in 8 bits; compute scores for the last token of a prompt only; run no code from the folder."""
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO", "ORT_DISABLE_TELEMETRY": "1"}
"""Everything is in the folder: nothing is downloaded or reported."""
ERROR_LINES = 3
BAR_CHARS = 20
HEADER_BYTES_MAX = 100_000_000
"""Of a safetensors file, by its specification."""
GGUF = b"GGUF"
"""How files of llama.cpp begin."""
_GOLDEN_REQUEST = {
    "prompt": "Is it so?", "temperature": 0, "response_format": {
        "type": "json_schema", "json_schema": {"name": "answer", "schema": {"const": "yes"}}
    },
}  # fmt: skip
GOLDEN = json.dumps({
    "inputs": [{"name": "request", "datatype": "BYTES", "shape": [1], "data": [json.dumps(_GOLDEN_REQUEST)]}],
    "outputs": [{
        "name": "response", "datatype": "BYTES", "shape": [1],
        "data": [json.dumps({"text": '"yes"', "finish_reason": "stop"})],
    }],
})  # fmt: skip
"""Golden question for a version without one. Only a site that generates text can answer it, so older ones, which would
serve the bare decoder, refuse the model. Its only possible answer does not depend on the processor."""

_LAYER = re.compile(r"Reading layer (\d+)(?: of (\d+))?")
_SHARE = re.compile(r"Progress: \[.*\] +(\d+)")


def is_language_model(path: Path) -> bool:
    """Whether this is a GGUF file, or a folder with a text generator in Hugging Face's format or from the model builder."""
    if path.is_file():
        try:
            with path.open("rb") as file:
                return file.read(len(GGUF)) == GGUF
        except OSError:  # ``model_files.opened`` says why
            return False
    if not path.is_dir():
        return False
    if (path / "genai_config.json").is_file():
        return True
    return _architecture(path).endswith(GENERATORS) and any(path.glob("*.safetensors"))


def _architecture(folder: Path) -> str:
    return str((read_json_object(folder / "config.json").get("architectures") or [""])[0])


@contextlib.contextmanager
def converted(path: Path) -> Iterator[tuple[ModelFile, ...]]:
    """Convert a folder or a file, and open the files to publish.

    Raises:
        UsageError: the packages for that are missing, or the model cannot be converted; says why.
    """
    if (path / "genai_config.json").is_file():
        with _opened(path, path) as files:
            yield files
        return
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        _convert(path, Path(made))
        with _opened(Path(made, "model"), path) as files:
            yield files


def _convert(path: Path, folder: Path) -> None:
    """Write ``model`` into the folder: in seconds if the model is like Llama, otherwise with the model builder."""
    if path.is_dir():
        _check_download(path)
    _require(path, ("onnx", "gguf") if path.is_file() else ("onnx",))
    own = module_command(EXPORTER, str(path.resolve()), str(folder / "model"))
    reason = _run(own, path, folder)
    if not reason:
        return
    if path.is_file():
        raise UsageError(
            f"{path} cannot be converted",
            why=reason,
            mend="push the original model's Hugging Face folder; or run the file in llama.cpp, and push"
            " it with --upstream",
        )
    _require(path, PACKAGES, reason)
    shutil.rmtree(folder / "model", ignore_errors=True)
    builder = module_command(
        BUILDER, "-i", str(path.resolve()), "-o", str(folder / "model"), "-c", str(folder / "cache"),
        "-p", "int4", "-e", "cpu", "--extra_options", *OPTIONS,
    )  # fmt: skip
    if reason := _run(builder, path, folder):
        raise UsageError(
            f"{path} cannot be converted",
            why=f"onnxruntime-genai's model builder fails on its architecture {clean(_architecture(path))}: {reason}",
            mend="models like Llama, Mistral, Qwen, Phi and SmolLM usually work; run others in vLLM, Ollama or llama.cpp,"
            " and push them with --upstream",
        )


def _check_download(folder: Path) -> None:
    """Refuse weights that are missing or cut off, which the converters would report as an unknown architecture."""
    parts = read_json_object(folder / "model.safetensors.index.json").get("weight_map")
    names = {str(name) for name in parts.values()} if isinstance(parts, dict) else set()
    if missing := [name for name in names if not (folder / name).is_file()]:
        raise UsageError(
            f"{folder} lacks {clean(min(missing))}",
            why="model.safetensors.index.json names it",
            mend="download the model again",
        )
    for path in sorted(folder.glob("*.safetensors")):
        try:
            with path.open("rb") as file:
                if _is_complete(file):
                    continue
                other = wrong_file_type(file)
        except OSError as error:
            raise unreadable(path, error) from None
        why, mend = "it is cut off or damaged", "download it again"
        if other is not None and "safetensors" not in other.kind:
            why, mend = f"it is {other.kind}", other.mend
        raise UsageError(f"the weights in {path} cannot be read", why=why, mend=mend)


def _is_complete(file: BinaryIO) -> bool:
    """Whether it is a safetensors file with all the tensors that its header names."""
    length = int.from_bytes(file.read(8), "little")
    if length > HEADER_BYTES_MAX:
        return False
    try:
        header = json.loads(file.read(length))
        ends = [one["data_offsets"][1] for name, one in header.items() if name != "__metadata__"]
        return bool(8 + length + max(ends, default=0) <= file.seek(0, os.SEEK_END))
    except (ValueError, LookupError, TypeError, AttributeError):
        return False


def _require(path: Path, packages: Sequence[str], reason: str = "") -> None:
    if missing := [name for name in packages if find_spec(name) is None]:
        missed = f"packages are missing: {', '.join(missing)}"
        raise UsageError(
            f"{path} has to be converted first, which is not possible here",
            why=f"it is not like Llama ({reason}), and {missed}" if reason else missed,
            mend="install atoll-agent with its extra `language` into this environment, from the wheel or in a"
            " checkout: pip install '.[language]'; sites that only serve the model do not need it",
        )


def _run(command: Sequence[str], path: Path, folder: Path) -> str:
    """Run a converter and show its progress; return why it failed, empty if it has not."""
    layers = read_json_object(path / "config.json").get("num_hidden_layers") or 0
    environment = {**without_python_settings(), **ENVIRONMENT, "PYTHONUNBUFFERED": "1"}
    last: deque[str] = deque(maxlen=ERROR_LINES)
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, errors="replace",
    ) as converter:  # fmt: skip
        assert converter.stdout is not None
        _show_progress(0, "")
        for line in converter.stdout:  # universal newlines: also where it overwrites a line
            if found := _LAYER.match(line):
                done, total = int(found[1]), int(found[2] or layers)
                _show_progress(done / max(total, 1), f"layer {done + 1} of {total}")
            elif found := _SHARE.match(line):
                _show_progress(int(found[1]) / 100, f"{found[1]} % of the weights are quantized")
            elif line.strip():
                last.append(clean(line.strip()))
    if sys.stderr.isatty():
        print("\r\033[K", end="", file=sys.stderr, flush=True)
    if not converter.returncode:
        return ""
    return last[-1] if last else f"the converter ended with status {converter.returncode}"


def _show_progress(share: float, text: str) -> None:
    """Draw a progress bar in the place of the one before. It has no path, since only a line that fits can be overwritten."""
    if sys.stderr.isatty():
        bar = ("#" * round(min(share, 1) * BAR_CHARS)).ljust(BAR_CHARS, ".")
        print(f"\r\033[Katoll: converting [{bar}] {text}", end="", file=sys.stderr, flush=True)


@contextlib.contextmanager
def _opened(built: Path, source: Path) -> Iterator[tuple[ModelFile, ...]]:
    """Open a converted model, with the notes that a site needs."""
    graph = built / "model.onnx"
    if not graph.is_file() or graph.stat().st_size > GRAPH_BYTES_MAX:
        raise UsageError(f"{built} has no model.onnx of at most {GRAPH_BYTES_MAX} bytes")
    content = graph.read_bytes() + encoded_notes(_notes(built, source))
    files = [ModelFile(f"{source}, converted", io.BytesIO(content), len(content))]
    weights = built / "model.onnx.data"
    with contextlib.ExitStack() as opening:
        if weights.is_file():
            flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW
            opened = opening.enter_context(os.fdopen(os.open(weights, flags), "rb"))
            files.append(ModelFile(str(weights), opened, weights.stat().st_size))
        yield tuple(files)


def _notes(built: Path, source: Path) -> Mapping[str, str]:
    """Return tokenizer, chat template and limits, as ``agent.workers.tokenizer_and_chat_template`` reads them."""
    model = read_json_object(built / "genai_config.json").get("model", {})
    files = read_tokenizer(source if source.is_dir() else built)
    tokenizer, special = files.tokenizer, files.special
    if not model:
        raise UsageError(f"{built} has no genai_config.json that describes a model")
    generation = read_json_object(source / "generation_config.json")
    eos = {*_as_list(model["eos_token_id"]), *_as_list(generation.get("eos_token_id"))}
    eos |= {
        one["id"]
        for one in tokenizer.get("added_tokens", ())
        if one["content"] == special.get("eos_token")
    }
    settings = {
        "context": model["context_length"], "head_size": model["decoder"]["head_size"], "eos": sorted(eos),
        "special": special, "defaults": _defaults(generation),
    }  # fmt: skip
    return {
        "atoll.language.settings": json.dumps(settings),
        "atoll.language.tokenizer": files.text,
        "atoll.language.chat_template": files.templates.get("default", ""),
        "atoll.language.tool_use_template": files.templates.get("tool_use", ""),
    }  # fmt: skip


def _defaults(generation: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the model's makers recommend for requests that do not say how to choose tokens."""
    # Sites of the release before would refuse every request because of min_p.
    names = (field.name for field in fields(Sampling) if field.name != "min_p")
    found = {name: generation[name] for name in names if generation.get(name) is not None}
    try:
        read_text_request({"prompt": ""}, found)
    except UsageError as error:
        raise UsageError(
            "generation_config.json of the model is wrong", why=str(error), mend="correct it there"
        ) from None
    return found


def _as_list(tokens: Any) -> list[int]:
    return [] if tokens is None else tokens if isinstance(tokens, list) else [tokens]


def read_json_object(path: Path) -> dict[str, Any]:
    """Return a JSON object; empty if there is none."""
    try:
        found = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}

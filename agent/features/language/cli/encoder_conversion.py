"""Makes models for embeddings and for rating documents out of Hugging Face's folders.

The graph is the folder's own ``onnx/model.onnx``, or PyTorch exports it in a process of its own. Tokenizer and settings
are added to the graph's file, so that a site needs nothing else (``agent.features.language.workers.encoders.encoder``).
"""

import contextlib
import io
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from agent.cli.models.folder_files import architecture_of, checked_weights, config_if_any, read_json
from agent.cli.models.model_files import ModelFile, opened
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import show_activity
from agent.drivers.model_files.safetensors_files import weight_files
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import INSTALLATION, missing_extra
from agent.drivers.system.feature_registry import load_part
from agent.features.language.cli.conversion_check import compare, not_compared
from agent.features.language.cli.encoder_settings import encoder_settings, named_prompts, read_modules
from agent.features.language.cli.language_conversion import require_converter
from agent.features.language.cli.pipeline_support import PipelineSupport
from agent.features.language.cli.tokenizer_files import read_tokenizer
from agent.features.language.logic.encoder_request import PROMPTS_NOTE
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.logic.serving.onnx.editable_model import EditableModel
from agent.logic.serving.onnx.metadata_props import encoded_notes

EXPORTER = "agent.features.language.workers.convert.encoder_export"
PACKAGES = ("onnxscript", "torch", "transformers")
OWN_GRAPH = Path("onnx", "model.onnx")
_OF_TOKENS: Final = ("last_hidden_state", "token_embeddings")
_OF_TEXTS: Final = ("pooler_output", "sentence_embedding")
"""Names that exporters give to the vectors."""


def encoder_task(path: Path, *, ignores_onnx: bool = False) -> str:
    """Return what the model in a folder of Hugging Face does: ``embedding``, ``rerank``, or empty for anything else.

    A folder with an ONNX file beside ``config.json`` is pushed as that file, unless ``ignores_onnx``.
    """
    if not path.is_dir() or (not ignores_onnx and any(path.glob("[!.]*.onnx"))):
        return ""
    if (path / "modules.json").is_file():
        kind = read_json(path / "config_sentence_transformers.json").get("model_type")
        if kind != "CrossEncoder":
            return EMBED
    config = config_if_any(path)
    architecture = architecture_of(config)
    if architecture.endswith("ForSequenceClassification"):
        # The number of labels is left out if it is the usual one, which is 2.
        labels = config.get("num_labels") or len(config.get("id2label") or ())
        return RERANK if labels == 1 else ""
    if (path / "modules.json").is_file():
        return RERANK  # which is then refused; it is no text generator, whatever it was made from
    family = str(config.get("model_type"))
    is_encoder = "bert" in family or family in ("electra", "mpnet")
    is_plain = is_encoder and architecture.endswith(("Model", "ForMaskedLM"))
    return EMBED if is_plain else ""


def golden_of(task: str) -> str:
    """Return the golden question of a version without one.

    Only a site that has embeddings can answer it, so older ones refuse the model. There are no texts in it, so the
    answer does not depend on the processor.
    """
    asked, found = ({"input": []}, "data") if task == EMBED else ({"query": "", "documents": []}, "results")
    usage = {"prompt_tokens": 0, "total_tokens": 0}
    return json.dumps(
        {
            "inputs": [_text("request", {"task": task, **asked})],
            "outputs": [_text("response", {found: [], "usage": usage})],
        }
    )


def _text(name: str, content: Any) -> dict[str, Any]:
    return {"name": name, "datatype": "BYTES", "shape": [1], "data": [json.dumps(content)]}


@contextlib.contextmanager
def converted_encoder(
    path: Path,
    task: str,
    report: Callable[[str], None] | None = None,
    precision: str | None = None,
    prefixes: Mapping[str, str] | None = None,
) -> Iterator[tuple[ModelFile, ...]]:
    """Convert the folder if it has no suitable ONNX file, and open the files to publish.

    With ``report``, the result is compared with the original, and it gets a line about that. ``prefixes`` for
    ``query`` and ``document`` replace those of the folder.

    Raises:
        UsageError: the packages for that are missing, or the model cannot be served; says why.
    """
    if precision not in (None, "int8", "fp32"):
        raise UsageError(
            f"--precision {precision} is only for models that generate text",
            why=f"{path} makes embeddings",
            mend="give int8, or leave it out to keep fp32",
        )
    if precision == "int8":
        require_converter(path, PACKAGES)
    modules = read_modules(path)
    root = modules[0].folder if modules else path
    settings = encoder_settings(path, task, modules)
    graph = root / OWN_GRAPH if (root / OWN_GRAPH).exists() else path / OWN_GRAPH
    unsuitable = _unsuitable(graph, task, read_json(root / "config.json"))
    has_weights = bool(checked_weights(root) if unsuitable else weight_files(root))
    if unsuitable and not has_weights:
        raise UsageError(
            f"{path} cannot be converted",
            why=f"{unsuitable}, and it has no model.safetensors",
            mend=(
                "download that too; if the model has only pytorch_model.bin, "
                "load it with transformers and save it again"
            ),
        )
    notes = {"atoll.language.encoder": json.dumps(settings), "atoll.language.tokenizer": read_tokenizer(root).text}
    if task == EMBED:
        notes[PROMPTS_NOTE] = json.dumps(named_prompts(path, modules, prefixes or {}))
    mend = f"if {OWN_GRAPH} was made from other weights, remove it, so that the model is converted anew"
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        if unsuitable:
            graph, mend = Path(made, "model.onnx"), "run it in a Python model"
            _export(root, task, graph, unsuitable)
        if report is not None and has_weights:
            report(compare(path, graph, notes, mend=mend, transformer=str(root.relative_to(path))))
        elif report is not None:
            report(not_compared("the directory has only the ONNX file, and no model.safetensors"))
        if precision == "int8":
            graph = _rounded(root, graph, Path(made, "int8"), notes, report)
        with opened(graph) as (first, *others):
            first.content.seek(0)
            content = first.content.read() + encoded_notes(notes)
            yield ModelFile(f"{path}, as ONNX", io.BytesIO(content), len(content)), *others


def _rounded(
    path: Path, graph: Path, target: Path, notes: dict[str, str], report: Callable[[str], None] | None
) -> Path:
    """Write the model with weights of 8 bits into a new folder, and return its graph."""
    rounder = load_part(PipelineSupport).embedding_rounder
    if not rounder:
        why = "this program lacks the feature that rounds such models"
        raise UsageError(f"{path} cannot be served with int8", why=why, mend="leave out --precision")
    show_activity("atoll: rounding the model to int8, which takes up to a minute")
    target.mkdir()
    order = json.dumps(notes if report else {}).encode()
    # The graph's path is not resolved, because its data file lies beside the link in Hugging Face's cache.
    done = run_converter(rounder, path, str(graph.absolute()), folder=target, stdin=order)
    if done.failure:
        raise UsageError(f"{path} cannot be served with int8", why=clean(done.reason), mend="leave out --precision")
    if report is not None:
        report(clean(done.text))
    return target / "model.onnx"


def _unsuitable(graph: Path, task: str, config: dict[str, Any]) -> str:
    """Return why the folder's own graph cannot be used; empty if it can.

    It may have been exported for another task. Sites take its first output with the right number of dimensions.
    """
    if not graph.exists():
        return f"it has no {OWN_GRAPH}"
    with opened(graph) as (file, *_):
        file.content.seek(0)
        try:
            outputs = EditableModel(file.content.read()).proto.graph.output
        except ValueError:  # the site's trial says what is wrong with it
            return ""
    shapes = {
        output.name: [
            size.dim_value if size.HasField("dim_value") else None for size in output.type.tensor_type.shape.dim
        ]
        for output in outputs
    }
    rank = 3 if task == EMBED else 2
    name = next((name for name, shape in shapes.items() if len(shape) == rank), "")
    width = shapes[name][-1] if name else None
    if task == RERANK:
        is_right = bool(name) and name not in _OF_TEXTS and width in (None, 1)
    elif name in _OF_TOKENS:
        is_right = width in (None, config.get("hidden_size", width))
    else:
        is_plain = width is not None or architecture_of(config).endswith("Model")
        hidden = config.get("hidden_size") or config.get("dim") or width
        is_right = bool(name) and "logits" not in name and is_plain and width in (None, hidden)
    wanted = "the vectors of the tokens" if task == EMBED else "one score"
    return "" if is_right else f"its {OWN_GRAPH} gives {clean(name or [*shapes])}, and not {wanted}"


def _export(path: Path, task: str, file: Path, reason: str) -> None:
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        raise missing_extra(
            INSTALLATION.converter_extra(missing),
            missing,
            f"{path} has to be converted first, which is not possible here",
            reason=reason,
            mend=f"download {OWN_GRAPH} too, if the model has one; or {{}}",
        )
    show_activity(f"atoll: converting {path}, which takes up to a minute")
    done = run_converter(EXPORTER, task, path, file, folder=file.parent)
    if done.failure:
        raise UsageError(
            f"{path} cannot be converted",
            why=clean(done.reason),
            mend="use a model like BERT, RoBERTa or MPNet, with its parameters as safetensors",
        )

"""Makes models for embeddings and for rating documents out of Hugging Face's folders.

The graph is the folder's own ``onnx/model.onnx``, or PyTorch exports it in a process of its own. Tokenizer and settings are added
to the graph's file, so that a site needs nothing else (``agent.workers.encoder``).

Source: UKPLab/sentence-transformers ``base/modules/transformer.py``, ``sentence_transformer/modules/pooling.py`` and
``cross_encoder/model.py``, for the meaning of the files.
"""

import contextlib
import io
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from agent.cli.language_conversion import ENVIRONMENT, read_json_object
from agent.cli.model_files import ModelFile, opened
from agent.cli.output import clean
from agent.cli.tokenizer_files import read_tokenizer
from agent.drivers.python_command import module_command, without_python_settings
from agent.foundation.errors import UsageError
from agent.serving.language_tasks import EMBED, RERANK
from agent.serving.onnx_metadata_props import encoded_notes

EXPORTER = "agent.workers.encoder_export"
PACKAGES = ("onnxscript", "torch", "transformers")
OWN_GRAPH = Path("onnx", "model.onnx")
_MODULES: Final = {"Transformer", "Pooling", "Normalize"}
_POOLING: Final = {
    "pooling_mode_cls_token": "cls", "pooling_mode_max_tokens": "max", "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean", "pooling_mode_lasttoken": "lasttoken",
}  # fmt: skip
"""Names in older files, in the order in which results are concatenated."""
_ACTIVATIONS: Final = {"": True, "Sigmoid": True, "Identity": False}
"""Whether scores are mapped to 0 to 1, by the class of the activation function."""


def encoder_task(path: Path) -> str:
    """Return what the model in a folder of Hugging Face does: ``embedding``, ``rerank``, or empty for anything else.

    A folder with an ONNX file beside ``config.json`` is pushed as that file.
    """
    if not path.is_dir() or any(path.glob("[!.]*.onnx")):
        return ""
    config = read_json_object(path / "config.json")
    architecture = str((config.get("architectures") or [""])[0])
    if architecture.endswith("ForSequenceClassification"):
        # The number of labels is left out if it is the usual one, which is 2.
        return RERANK if len(config.get("id2label") or ()) == 1 else ""
    family = str(config.get("model_type"))
    is_encoder = "bert" in family or family in ("electra", "mpnet")
    is_plain = is_encoder and architecture.endswith(("Model", "ForMaskedLM"))
    return EMBED if is_plain or (path / "modules.json").is_file() else ""


def golden_of(task: str) -> str:
    """Return the golden question of a version without one.

    Only a site that has embeddings can answer it, so older ones refuse the model. There are no texts in it, so the answer does not
    depend on the processor.
    """
    asked, found = (
        ({"input": []}, "data") if task == EMBED else ({"query": "", "documents": []}, "results")
    )
    usage = {"prompt_tokens": 0, "total_tokens": 0}
    return json.dumps({
        "inputs": [_text("request", {"task": task, **asked})],
        "outputs": [_text("response", {found: [], "usage": usage})],
    })  # fmt: skip


def _text(name: str, content: Any) -> dict[str, Any]:
    return {"name": name, "datatype": "BYTES", "shape": [1], "data": [json.dumps(content)]}


@contextlib.contextmanager
def converted_encoder(path: Path, task: str) -> Iterator[tuple[ModelFile, ...]]:
    """Convert the folder if it has no ONNX file, and open the files to publish.

    Raises:
        UsageError: the packages for that are missing, or the model cannot be served; says why.
    """
    notes = _notes(path, task)
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        graph = path / OWN_GRAPH
        if not graph.exists():
            graph = Path(made, "model.onnx")
            _export(path, task, graph)
        with opened(graph) as (first, *others):
            first.content.seek(0)
            content = first.content.read() + encoded_notes(notes)
            yield ModelFile(f"{path}, as ONNX", io.BytesIO(content), len(content)), *others


def _export(path: Path, task: str, file: Path) -> None:
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        raise UsageError(
            f"{path} has no {OWN_GRAPH}, and cannot be converted here",
            why=f"packages are missing: {', '.join(missing)}",
            mend=f"download {OWN_GRAPH} too, if the model has one; or install atoll-agent with its extra `language` into this"
            " environment, from the wheel or in a checkout: pip install '.[language]'",
        )
    if sys.stderr.isatty():
        print(f"atoll: converting {path}, which takes up to a minute", file=sys.stderr)
    done = subprocess.run(
        module_command(EXPORTER, task, str(path.resolve()), str(file)), check=False,
        env={**without_python_settings(), **ENVIRONMENT}, stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, errors="replace",
    )  # fmt: skip
    if done.returncode:
        lines = [line for line in done.stderr.splitlines() if line.strip()]
        raise UsageError(
            f"{path} cannot be converted",
            why=clean(lines[-1]) if lines else f"the exporter ended with status {done.returncode}",
            mend="use a model like BERT, RoBERTa or MPNet, with its parameters as safetensors",
        )


def _notes(path: Path, task: str) -> Mapping[str, str]:
    """Return tokenizer and settings, as ``agent.workers.encoder`` reads them."""
    tokenizer = read_tokenizer(path)
    config = read_json_object(path / "config.json")
    transformer = read_json_object(path / "sentence_bert_config.json")
    settings = {
        "task": task,
        "context": _context(path, config, transformer),
        "pad": config.get("pad_token_id") or 0,
        "is_lowercase": transformer.get("do_lower_case") or False,
        **(_embedding(path, config) if task == EMBED else _scores(path, config)),
    }
    return {
        "atoll.language.encoder": json.dumps(settings),
        "atoll.language.tokenizer": tokenizer.text,
    }  # fmt: skip


def _context(path: Path, config: Mapping[str, Any], transformer: Mapping[str, Any]) -> int:
    """Return the most tokens of a text; sentence-transformers cuts longer ones."""
    if found := transformer.get("max_seq_length"):
        return int(found)
    tokenizer = read_json_object(path / "tokenizer_config.json")
    found = [
        one
        for one in (tokenizer.get("model_max_length"), config.get("max_position_embeddings"))
        if one
    ]
    if not found:
        raise UsageError(
            f"{path} does not say how long texts may be",
            mend='write {"max_seq_length": 512} into its sentence_bert_config.json',
        )
    return int(min(found))


def _embedding(path: Path, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return how the vectors of a text's tokens become one; without ``modules.json``, it is their mean."""
    file = path / "modules.json"
    modules = json.loads(file.read_text("utf-8")) if file.is_file() else []
    folders = {str(one["type"]).rpartition(".")[2]: path / one["path"] for one in modules}
    if others := folders.keys() - _MODULES:
        raise UsageError(
            f"{path} has a module {min(others)} after its encoder",
            why="only Pooling and Normalize are supported",
        )
    pooling = read_json_object(folders["Pooling"] / "config.json") if "Pooling" in folders else {}
    modes = pooling.get("pooling_mode") or [
        mode for key, mode in _POOLING.items() if pooling.get(key)
    ]
    given = read_json_object(path / "config_sentence_transformers.json")
    prompt = (given.get("prompts") or {}).get(given.get("default_prompt_name")) or ""
    if prompt and not pooling.get("include_prompt", True):
        raise UsageError(f"{path} leaves its prompt out of the vectors, which is not supported")
    sizes = config.get("matryoshka_dimensions") or []
    return {
        "pooling": [modes] if isinstance(modes, str) else modes or ["mean"],
        "is_normalized": "Normalize" in folders,
        "prompt": prompt,
        "dimensions": None if config.get("is_matryoshka") and not sizes else sizes,
    }


def _scores(path: Path, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return what happens to the scores of documents; by default they are mapped to 0 to 1."""
    given = read_json_object(path / "config_sentence_transformers.json").get("activation_fn")
    given = given or (config.get("sentence_transformers") or {}).get("activation_fn")
    given = given or config.get("sbert_ce_default_activation_function") or ""
    activation = str(given).rpartition(".")[2]
    if activation not in _ACTIVATIONS:
        raise UsageError(f"the scores of {path} need {activation}, which is not supported")
    return {"is_sigmoid": _ACTIVATIONS[activation]}

"""Reads the steps around the encoder of a model for embeddings or reranking, as sentence-transformers reads them.

The result is ``agent.features.language.workers.encoders.encoder.EncoderSettings``. A setting that the previous release
does not know is written only where the model needs it: sites of that release then refuse the model, and serve all
others.

Source: UKPLab/sentence-transformers ``base/model.py``, ``base/modules/``, ``sentence_transformer/modules/pooling.py``
and ``cross_encoder/model.py``.
"""

from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from agent.cli.models.folder_files import read_json, tensor_names
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.features.language.logic.encoder_request import PROMPT_SYNONYMS
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED

DENSE_BYTES_MAX: Final = 64 << 20
"""Largest Dense module, which is stored in the graph's file; the largest published modules are half this size."""
_POOLING: Final = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
"""Names in older files, in the order in which results are concatenated."""
_DENSE_ACTIVATIONS: Final = ("Identity", "Tanh", "ReLU", "GELU", "Sigmoid")
_OLDER_FILES: Final = ("bert", "roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
"""``sentence_NAME_config.json`` holds the settings of the module Transformer."""
_HARMLESS: Final = frozenset(
    {
        "max_seq_length",
        "do_lower_case",
        "transformer_task",
        "modality_config",
        "module_output_name",
        "unpad_inputs",
        "query_length",
        "document_length",
        "backend",
    }
)
_HARMLESS_ARGUMENTS: Final = frozenset(
    {"trust_remote_code", "add_pooling_layer", "dtype", "torch_dtype", "model_max_length"}
)
"""``_HARMLESS`` lists the settings of the module Transformer that are obeyed or do not change the answers.

``_HARMLESS_ARGUMENTS`` has such settings among the arguments that the module passes on to transformers.
"""
_AFTER_PADDING: Final = ("roberta", "xlm-roberta", "camembert", "mpnet")
"""Model types whose first two positions are not for tokens."""


@dataclass(frozen=True, slots=True)
class Module:
    """An entry of ``modules.json``."""

    kind: str
    folder: Path


def read_modules(path: Path) -> list[Module]:
    """Return the modules, of which the first is the Transformer; none if the folder is one of transformers alone.

    Raises:
        UsageError: the list is damaged, or names code from elsewhere.
    """
    found = []
    for entry in read_json(path / "modules.json", list):
        if not isinstance(entry, dict) or not {"type", "path"} <= entry.keys():
            raise _refusal(path, "an entry of its modules.json has no type or no path")
        kind, folder = str(entry["type"]), Path(str(entry["path"]))
        if folder.is_absolute() or ".." in folder.parts:
            raise _refusal(path, f"its module {kind} is outside the directory")
        if not kind.startswith("sentence_transformers."):
            raise _refusal(path, f"its module {kind} is code that sentence-transformers does not have")
        found.append(Module(kind.rpartition(".")[2], path / folder))
    if found and found[0].kind != "Transformer":
        raise _refusal(path, f"it begins with the module {found[0].kind}, and not with Transformer")
    return found


def encoder_settings(path: Path, task: str, modules: Sequence[Module]) -> dict[str, Any]:
    """Return the settings.

    Raises:
        UsageError: a file is missing, or asks for something that sites cannot do.
    """
    root = modules[0].folder if modules else path
    config, transformer = read_json(root / "config.json"), _transformer(root, task)
    given = read_json(path / "config_sentence_transformers.json")
    if given.get("model_type") not in (None, "SentenceTransformer", "CrossEncoder"):
        raise _refusal(path, f"it is a {given['model_type']}")
    if not modules:
        if task == EMBED:
            _check_plain(path, given)
        transformer.pop("do_lower_case", None)
    prompts, name = given.get("prompts") or {}, given.get("default_prompt_name")
    if name is not None and name not in {*prompts, "query", "document"}:
        raise _refusal(path, f"it has no prompt {name}, which is its default_prompt_name")
    prompt = prompts.get(name) or ""
    found = {
        "task": task,
        "context": _context(root, config, transformer),
        "pad": config.get("pad_token_id") or 0,
        "is_lowercase": bool(transformer.get("do_lower_case")),
    }
    if task != EMBED:
        if modules[1:]:
            raise _refusal(path, f"it has a module {modules[1].kind} after its encoder")
        return found | _scores(path, config, given) | ({"query_prompt": prompt} if prompt else {})
    pooling, is_prompt_pooled = _pooling(path, modules[1:]) if modules else (["mean"], True)
    steps = [_step(path, module) for module in modules[2:] if module.kind != "Dropout"]
    is_normalized = steps[-1:] == [{}]
    sizes = config.get("matryoshka_dimensions") or []
    newer = {
        "after_pooling": steps[:-1] if is_normalized else steps,
        "truncated": given.get("truncate_dim"),
        "skips_prompt": bool(prompt) and not is_prompt_pooled,
    }
    return found | {
        "pooling": pooling,
        "is_normalized": is_normalized,
        "prompt": prompt,
        "dimensions": None if config.get("is_matryoshka") and not sizes else sizes,
        **{name: value for name, value in newer.items() if value},
    }


def named_prompts(path: Path, modules: Sequence[Module], prefixes: Mapping[str, str]) -> dict[str, Any]:
    """Return the prefixes that a request for embeddings may choose, and whether pooling counts their tokens."""
    return {"prompts": merge_prompts(path, prefixes), "is_pooled": _pooling(path, modules[1:])[1] if modules else True}


def merge_prompts(path: Path, prefixes: Mapping[str, str]) -> dict[str, str]:
    """Return the model's prefixes with those of the push, and tell the user if ``input_type`` will find none."""
    given = read_json(path / "config_sentence_transformers.json").get("prompts") or {}
    prompts = {"query": "", "document": ""} | {name: text or "" for name, text in given.items()}
    for names in PROMPT_SYNONYMS:
        if names[0] in prefixes:
            prompts |= {name: prefixes[names[0]] for name in names if name in prompts}
    if not prefixes and not any(prompts.get(name) for names in PROMPT_SYNONYMS for name in names):
        note(
            "atoll: the model's files name no prefixes for queries and documents, so input_type adds none;"
            " if its card names some, push it with --query-prefix and --document-prefix"
        )
    return prompts


def _check_plain(path: Path, given: Mapping[str, Any]) -> None:
    """Check a folder without ``modules.json``, whose vectors sentence-transformers pools by their mean.

    Raises:
        UsageError: its other files ask for more, so it is incomplete.
    """
    poolings = [Module("Pooling", folder) for folder in path.glob("*_Pooling")]
    is_mean = all(_pooling(path, [pooling])[0] == ["mean"] for pooling in poolings)
    has_more = any(path.glob("*_Dense")) or given.get("default_prompt_name") or given.get("truncate_dim")
    if has_more or not is_mean:
        raise _missing(path / "modules.json", "the directory is one of sentence-transformers")
    if given or poolings:
        note(
            f"atoll: {path} has no modules.json, so a text gets the mean of its tokens' vectors, not normalized;"
            " download that file if the model has one"
        )


def _transformer(root: Path, task: str) -> dict[str, Any]:
    """Return the settings of the module Transformer."""
    files = (read_json(root / f"sentence_{name}_config.json") for name in _OLDER_FILES)
    found: dict[str, Any] = next(filter(None, files), {})
    for name, value in found.items():
        is_known = isinstance(value, dict) and value.keys() <= _HARMLESS_ARGUMENTS
        if value and name not in _HARMLESS and not is_known:
            raise _refusal(root, f"its Transformer has the setting {name}")
    usual, output = (
        ("feature-extraction", "last_hidden_state") if task == EMBED else ("sequence-classification", "logits")
    )
    if found.get("transformer_task", usual) != usual:
        raise _refusal(root, f"its Transformer has the task {found['transformer_task']}")
    text = {"text": {"method": "forward", "method_output_name": output}}
    if found.get("modality_config", text) != text:
        raise _refusal(root, f"its modality_config is not that of plain texts and {output}")
    return found


def _context(root: Path, config: Mapping[str, Any], transformer: Mapping[str, Any]) -> int:
    """Return the most tokens of a text; sentence-transformers cuts longer ones."""
    arguments = transformer.get("processor_kwargs") or transformer.get("tokenizer_args") or {}
    positions = max(config.get("max_position_embeddings") or 0, 0)
    if positions and config.get("model_type") in _AFTER_PADDING:
        positions -= 2
    if found := arguments.get("model_max_length") or transformer.get("max_seq_length"):
        return int(found)
    of_tokenizer = read_json(root / "tokenizer_config.json").get("model_max_length")
    # Tokenizers without a limit have 10**30.
    if not (limits := [length for length in (of_tokenizer, positions) if length and length < 1 << 32]):
        raise UsageError(
            f"{root} does not say how long texts may be",
            mend='write {"max_seq_length": 512} into its sentence_bert_config.json',
        )
    return int(min(limits))


def _pooling(path: Path, modules: Sequence[Module]) -> tuple[list[str], bool]:
    """Return how the token vectors of a text are pooled into one vector, and whether the prompt's tokens count.

    ``modules``: the modules that follow the encoder.
    """
    if not modules or modules[0].kind != "Pooling":
        follows = f"a module {modules[0].kind}" if modules else "no module"
        raise _refusal(path, f"it has {follows} after its encoder, where Pooling makes one vector")
    if not (given := read_json(modules[0].folder / "config.json")):
        raise _missing(modules[0].folder / "config.json", "the model has this Pooling")
    modes = given.get("pooling_mode") or [mode for key, mode in _POOLING.items() if given.get(key)]
    modes = [modes] if isinstance(modes, str) else modes
    others = [name for name in given if name.startswith("pooling_mode_") and name not in _POOLING]
    if unknown := [*(mode for mode in modes if mode not in _POOLING.values()), *filter(given.get, others)]:
        raise _refusal(path, f"its pooling is {unknown[0]}")
    return modes or ["mean"], given.get("include_prompt", True)


def _step(path: Path, module: Module) -> dict[str, Any]:
    """Return an element of ``after_pooling``."""
    if module.kind not in ("Dense", "Normalize"):
        raise _refusal(path, f"it has a module {module.kind} after its encoder")
    given = read_json(module.folder / "config.json")
    if {given.get("module_input_name"), given.get("module_output_name")} - {None, "sentence_embedding"}:
        raise _refusal(path, f"its {module.kind} works on something else than the text's vector")
    if module.kind == "Normalize":
        return {}
    file = module.folder / "model.safetensors"
    if not given or not file.is_file():
        raise _missing(file if given else module.folder / "config.json", "modules.json names this Dense")
    if ("linear.bias" in tensor_names(file)) != given.get("bias", True):
        raise _refusal(path, "the weights of its Dense do not fit its config.json")
    if file.stat().st_size > DENSE_BYTES_MAX:
        raise _refusal(path, f"its Dense has more than {DENSE_BYTES_MAX >> 20} MiB")
    activation = _activation(path, given.get("activation_function", "torch.nn.Tanh"), _DENSE_ACTIVATIONS)
    return {
        "weights": b64encode(file.read_bytes()).decode(),
        "activation": activation,
        "has_residual": bool(given.get("use_residual")),
    }


def _scores(path: Path, config: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return what happens to the scores of documents; by default they are mapped to 0 to 1."""
    named = given.get("activation_fn")
    named = named or (config.get("sentence_transformers") or {}).get("activation_fn")
    named = named or config.get("sbert_ce_default_activation_function") or "torch.nn.Sigmoid"
    return {"is_sigmoid": _activation(path, named, ("Sigmoid", "Identity")) == "Sigmoid"}


def _activation(path: Path, named: object, known: Sequence[str]) -> str:
    found = str(named).rpartition(".")[2]
    if not str(named).startswith("torch.nn.") or found not in known:
        raise _refusal(path, f"it needs the activation {named}")
    return found


def _refusal(path: Path, why: str) -> UsageError:
    return UsageError(
        f"{path} cannot be served for embeddings or reranking",
        why=clean(why),
        mend="run it in a Python model, or in vLLM or llama.cpp and push it with --upstream",
    )


def _missing(file: Path, why: str) -> UsageError:
    return UsageError(
        f"{file} is missing",
        why=f"{why}, and the predictions would be wrong without it",
        mend=(
            "download the whole directory; weights must be safetensors, which SentenceTransformer(DIR).save(NEW) writes"
        ),
    )

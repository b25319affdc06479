"""Decides whether engines apply a PEFT adapter as PEFT does, and whether it was trained for a base.

Source: peft 0.22, ``tuners/lora/config.py``.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.features.model_servers.logic.base_outlines import Matrix, group_modules, split_layer
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import BaseOutline, ModelVersion, ModuleShape
from agent.wire.engines import ENGINES

MERGE: Final = "merge it into its base with peft's merge_and_unload(), and push that model"
_UNSUPPORTED: Final = {
    "use_dora": "it is a DoRA adapter",
    "modules_to_save": "it replaces whole modules",
    "lora_bias": "it has biases",
    "trainable_token_indices": "it has trained the embeddings of tokens",
    "layer_replication": "it repeats layers of its base",
    "target_parameters": "it changes parameters that are no linear modules",
    "alora_invocation_tokens": "it is active only after certain tokens",
    "use_qalora": "it pools its inputs",
    "use_bdlora": "its matrices are block-diagonal",
    "arrow_config": "it routes between adapters",
    "kasa_config": "it changes the weights of its base",
}
_CHANGES_BASE: Final = ("pissa", "olora", "corda", "loftq", "lora_ga", "astra")
"""With these values of ``init_lora_weights``, peft rewrites the base's weights before it applies the adapter."""
_TENSOR: Final = re.compile(r"base_model\.model\.(.+)\.lora_([AB])\.weight")
_PACKAGING: Final = re.compile(
    r"(?<![a-z0-9])(?:\d{5}-of-\d{5}|i?q\d(?:_[a-z0-9]{1,2})*|(?:b?f|fp|nvfp|mxfp|int)\d+|\dbit|w\d+a\d+"
    r"|gguf|awq|gptq|bnb|unsloth|quantized|dynamic|hf|meta)(?![a-z0-9])"
)
"""Words in a name that say how a model is stored or who stores it, and not which model it is."""
_SIZE: Final = re.compile(r"(?<![a-z0-9])(?:\dx)?\d+(?:\.\d+)?[bm](?![a-z0-9])")
_REPOSITORY: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*")
_CACHED: Final = re.compile(r"models--([^/]+?)--([^/]+)/snapshots/[^/]+$")


def check_takes_adapters(base: ModelVersion) -> None:
    """Raise ``UsageError`` unless adapters can be applied to this version."""
    what = f"{base.name}:{base.version} takes no adapters"
    if base.base:
        raise UsageError(what, why="it is an adapter itself", mend=f"name its base, {base.base}")
    engine = ENGINES.get(base.kind.engine)
    if engine is None or not engine.takes_adapters:
        raise UsageError(
            what,
            why=f"{engine.label} applies none" if engine else "it is not served by vLLM, SGLang or llama-server",
            mend="push its Hugging Face model with --engine vllm or --engine sglang,"
            " or its GGUF file with --engine llama-server",
        )
    if base.outline is not None and not base.outline.generates:
        raise UsageError(what, why="it does not generate text", mend=MERGE)
    if base.is_retired:
        raise UsageError(what, why="it is retired", mend="name another version, or push it again")


def check_adapter(config: Mapping[str, Any], shapes: Mapping[str, Sequence[int]]) -> list[ModuleShape]:
    """Return the modules that an adapter changes, from its ``adapter_config.json`` and the shapes of its tensors.

    Raises:
        UsageError: engines would ignore a part of it, or apply it otherwise than peft.
    """
    if why := _why_unsupported(config):
        raise _refusal(why)
    halves: dict[str, dict[str, Sequence[int]]] = {}
    for name, shape in shapes.items():
        found = _TENSOR.fullmatch(name)
        if "embed" in name or "lm_head" in name:
            raise _refusal(f"it changes the embeddings or the output layer ({name!r:.200})")
        if found is None or split_layer(found[1]) is None or len(shape) != 2:  # noqa: PLR2004 - a matrix
            raise _refusal(f"its tensor {name!r:.200} is no LoRA matrix of a layer")
        halves.setdefault(found[1], {})[found[2]] = shape
    if not halves:
        raise UsageError("the adapter has no weights", mend="save it again with the model's save_pretrained()")
    return group_modules(_join_halves(config, path, pair) for path, pair in halves.items())


def check_shapes(config: Mapping[str, Any], modules: Sequence[ModuleShape], base: str, outline: BaseOutline) -> bool:
    """Return whether all of an adapter's modules could be compared with those of its base, named ``base``.

    Raises:
        UsageError: the adapter is for a model with another architecture, other layers or other shapes.
    """
    is_certain = True
    for module in modules:
        same_name = [shape for shape in outline.modules if shape.module == module.module]
        # GPT-2 stores its matrices the other way round.
        wanted = (module.outputs, module.inputs) if config.get("fan_in_fan_out") else (module.inputs, module.outputs)
        fitting = [shape for shape in same_name if (shape.inputs, shape.outputs) in (wanted, (0, 0))]
        is_certain = is_certain and any(shape.inputs for shape in fitting)
        if not (same_name or outline.is_complete):
            continue
        if not same_name:
            why = f"it changes {module.module:.80}, which the architecture {outline.architecture} does not have"
        elif not fitting:
            other = same_name[0]
            why = (
                f"its {module.module} has {module.inputs} inputs and {module.outputs} outputs,"
                f" and that of the base has {other.inputs} and {other.outputs}"
            )
        elif module.layers > (layers := max(shape.layers for shape in fitting)) or (
            module.layers < layers and _targets_all_layers(config)
        ):
            why = f"it has {module.layers} layers, and the base has {layers}"
        else:
            continue
        raise _wrong_base(config, base, why)
    return is_certain


def check_base_name(config: Mapping[str, Any], base: str, names: Sequence[str]) -> bool:
    """Return whether the adapter names a model that has one of these names; False if that cannot be told.

    Raises:
        UsageError: it names another model.
    """
    stated = read_base_name(config)
    own = _identify(stated)
    known = {_identify(name): name for name in names}
    # A GGUF file may carry the name of the model that it was tuned from, beside its own longer one.
    others = [name for key, name in known.items() if key != own and _is_telling(name)]
    longer = [name for name in others if _identify(name).startswith(own)]
    if own and own in known and not longer:
        return _is_telling(stated) or _is_telling(known[own])
    if others and _is_telling(stated):
        error = _wrong_base(
            config, base, f"it was trained on {stated!r:.200}, and the base is {(longer or others)[0]!r}"
        )
        raise UsageError(error.what, why=error.why, mend=f"{error.mend}; if both are one model, add --ignore-base-name")
    return False


def read_base_name(config: Mapping[str, Any]) -> str:
    """Return the repository or folder that the adapter was trained on; empty if it does not say."""
    stated = str(config.get("base_model_name_or_path") or "").replace("\\", "/").rstrip("/")
    return name_cached_folder(stated) or stated


def name_cached_folder(path: str) -> str:
    """Return the repository of a folder in Hugging Face's cache; empty for any other folder."""
    found = _CACHED.search(path)
    return f"{found[1]}/{found[2]}" if found else ""


def _identify(name: str) -> str:
    """Return what is equal in the names of all copies of a model: ``smollm2135minstruct``."""
    return re.sub(r"[^a-z0-9]", "", _PACKAGING.sub("", name.rpartition("/")[2].lower()))


def _is_telling(name: str) -> bool:
    """Whether it is the name of a published model, unlike ``base`` or ``/tmp/checkpoint``."""
    return bool(_REPOSITORY.fullmatch(name) or _SIZE.search(name.rpartition("/")[2].lower()))


def _why_unsupported(config: Mapping[str, Any]) -> str:
    if (method := config.get("peft_type")) != "LORA":
        return f"its peft_type is {method!r:.80}, and not 'LORA'"
    if (task := config.get("task_type")) not in (None, "CAUSAL_LM"):
        return f"its task_type is {task!r:.80}, and not 'CAUSAL_LM'"
    if config.get("bias") not in (None, "none"):
        return "it has trained the biases of its base (bias)"
    if str(start := config.get("init_lora_weights")).lower().startswith(_CHANGES_BASE):
        return f"it needs a base whose weights {start!r:.80} has changed (init_lora_weights)"
    return next((f"{why} ({key})" for key, why in _UNSUPPORTED.items() if config.get(key)), "")


def _join_halves(config: Mapping[str, Any], path: str, pair: Mapping[str, Sequence[int]]) -> Matrix:
    rank, alpha = config.get("r"), config.get("lora_alpha", math.nan)
    if type(rank) is not int or type(alpha) not in (int, float) or not -math.inf < alpha < math.inf:
        why = "its adapter_config.json has no numbers for r and lora_alpha"
    elif pair.keys() != {"A", "B"} or pair["A"][0] != pair["B"][1] or not all((*pair["A"], *pair["B"])):
        why = f"it lacks a matrix for {path!r:.200}, or the two do not fit together"
    elif pair["A"][0] != rank and not config.get("rank_pattern"):
        why = f"its matrices have rank {pair['A'][0]}, and its adapter_config.json says {rank}"
    else:
        return path, pair["A"][1], pair["B"][0]
    raise UsageError("the adapter is damaged", why=why, mend="save or download both of its files again")


def _targets_all_layers(config: Mapping[str, Any]) -> bool:
    targets = config.get("target_modules")
    if not isinstance(targets, list) or any(split_layer(str(target)) for target in targets):
        return False
    return config.get("layers_to_transform") is None and not config.get("exclude_modules")


def _refusal(why: str) -> UsageError:
    return UsageError("engines cannot apply this adapter as peft does", why=why, mend=MERGE)


def _wrong_base(config: Mapping[str, Any], base: str, why: str) -> UsageError:
    stated = read_base_name(config)
    model = f"{stated!r:.200}" if stated else "the model that it was trained on"
    return UsageError(f"the adapter is not for {base}", why=why, mend=f"push {model}, and name that with --base")

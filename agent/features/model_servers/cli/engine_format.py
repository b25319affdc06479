"""A Hugging Face folder that is published as it is, for the engine that ``--engine`` names."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Any, Final

from agent.cli.models.engine_sites import choose_sites
from agent.cli.models.folder_files import StoredTensor, read_json, read_tensors
from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.hugging_face.download import is_on_hub
from agent.cli.models.hugging_face.model_downloads import ChooseFiles, Fetch
from agent.cli.models.hugging_face.needed_files import fetch_needed
from agent.cli.models.push_documents import find_former_version
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import size
from agent.cli.shared.reporting import current_reporter, note
from agent.features.language.cli.encoder_conversion import encoder_task
from agent.features.language.cli.encoder_format import EncoderOptions
from agent.features.language.cli.encoder_settings import merge_prompts
from agent.features.model_servers.cli.engine_files import (
    CONFIG,
    choose_files,
    fetch_for_engine,
    list_folder,
    open_checked,
    pack_archive,
)
from agent.features.model_servers.cli.gguf_files import is_gguf
from agent.features.model_servers.cli.gguf_format import GgufOptions
from agent.features.model_servers.cli.parser_choice import choose_missing_parsers
from agent.features.model_servers.cli.unconverted_models import check_no_conversion, explain_inherited, may_inherit
from agent.features.model_servers.drivers.model_archive import Description
from agent.features.model_servers.logic.base_outlines import list_base_names, outline_folder
from agent.features.model_servers.logic.engine_options import (
    CONTEXT,
    MTP_METHODS,
    SPECULATION,
    check_options,
    find_option,
)
from agent.features.model_servers.logic.engine_parsers import REASONING_PARSER, TOOL_PARSER
from agent.features.model_servers.logic.engine_requests import FIELDS
from agent.features.model_servers.logic.gpu_needs import (
    DEFAULT_CONTEXT,
    add_adapter_needs,
    compute_gpu_needs,
    count_cached_numbers,
)
from agent.features.model_servers.logic.lora_checks import name_cached_folder
from agent.features.model_servers.logic.model_config import read_number, text_config
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import EMBED, GENERATE
from agent.wire.catalog_documents import GpuNeeds, ModelVersion
from agent.wire.engines import ENGINES, LLAMA_SERVER, SGLANG, TRANSFORMERS_SERVE
from agent.wire.model_kinds import FOLDER_KINDS

_SWITCHED: Final = {"true": "", "false": None}


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineOptions:
    """For a model that an engine serves."""

    engine: str | None = None
    engine_option: Sequence[str] | None = None
    """Each is ``NAME`` or ``NAME=VALUE``."""


def _recognizes(options: PushOptions) -> bool:
    return options.get(EngineOptions).engine in FOLDER_KINDS


def _read_engine_options(texts: Iterable[str] | None) -> dict[str, str]:
    """Return the values by their names, as ``check_options`` takes them."""
    return {name: value for name, value in _read_given(texts).items() if value is not None}


def _read_given(texts: Iterable[str] | None) -> dict[str, str | None]:
    """Return None for ``NAME=false``, which takes an option back. Like the engines, it takes ``_`` for ``-``."""
    found: dict[str, str | None] = {}
    for text in texts or ():
        name, _, written = (part.strip() for part in text.partition("="))
        name, value = name.removeprefix("--").replace("_", "-"), _SWITCHED.get(written.lower(), written)
        if found.setdefault(name, value) != value:
            raise UsageError(f"--engine-option gives {name!r:.80} two values", mend="leave one out")
    return found


def _read_lasting(texts: Iterable[str] | None) -> dict[str, str]:
    """Return what the next version inherits: the publisher's own options, and the parsers that are turned off."""
    given = _read_given(texts)
    turned_off = {name: "false" for name in (TOOL_PARSER, REASONING_PARSER) if given.get(name, "") is None}
    return _read_engine_options(texts) | turned_off


def _spell(values: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(f"{name}={value}" if value else name for name, value in sorted(values.items()))


def _check_before_download(options: PushOptions) -> PushOptions:
    own = options.get(EngineOptions)
    if own.engine is None:
        return options
    if own.engine not in ENGINES:
        raise UsageError(f"there is no engine {own.engine!r:.80}", mend=f"choose one of {', '.join(ENGINES)}")
    if own.engine == LLAMA_SERVER.name:
        return _leave_to_llama_server(options)
    check_no_conversion(options, f"--engine {own.engine}")
    if is_gguf(options.file) or options.file.suffix == ".gguf":
        label = ENGINES[own.engine].label
        raise UsageError(f"{label} gets no GGUF files", mend="push it with --engine llama-server")
    if not (is_on_hub(options.file) or options.file.is_dir()):
        raise UsageError(f"{options.file} is no Hugging Face model", mend=f"name the directory with its {CONFIG}")
    check_options(own.engine, _read_engine_options(own.engine_option))
    return replace(options, kind=FOLDER_KINDS[own.engine])


def _leave_to_llama_server(options: PushOptions) -> PushOptions:
    if options.get(EngineOptions).engine_option:
        mend = "a site's operator can add any flag to options in [serving.llama_server]"
        raise UsageError("a push cannot set options for llama-server", mend=mend)
    if options.upstream is not None or not (is_on_hub(options.file) or is_gguf(options.file)):
        raise _needs_gguf(options.file)
    return options.change(GgufOptions, as_is=True)


def _needs_gguf(path: Path) -> UsageError:
    mend = "name a GGUF file or its repository, or push a Hugging Face model with --engine vllm, sglang or transformers"
    return UsageError(f"{path} is no GGUF model, which llama-server needs", mend=mend)


def _consult_site(client: AdminClient, options: PushOptions) -> PushOptions:
    if may_inherit(options) and (options.kind is None or _recognizes(options)):
        former = find_former_version(client, options)
        if former is not None and former.kind.engine in FOLDER_KINDS:
            options = _inherit(options, former)
    if _recognizes(options):
        return choose_sites(client, options)
    if options.get(EngineOptions).engine_option:
        raise UsageError("--engine-option needs an engine", mend="add --engine vllm, sglang or transformers")
    return options


def _inherit(options: PushOptions, former: ModelVersion) -> PushOptions:
    """Return the options with the engine of the version before, and with those of its options that are not given."""
    own, engine, named = options.get(EngineOptions), former.kind.engine, f"{former.name}:{former.version}"
    earlier = _read_lasting(former.engine_options)
    if own.engine not in (None, engine):
        if earlier:
            note(f"atoll: the options of {named} for {ENGINES[engine].label} are dropped: {' '.join(_spell(earlier))}")
        return options
    given = _read_given(own.engine_option)
    kept = _spell({name: value for name, value in earlier.items() if name not in given})
    flags = " ".join(([] if own.engine else [f"--engine {engine}"]) + [f"--engine-option {text}" for text in kept])
    if not flags:
        return options
    with explain_inherited(flags, named):
        return _check_before_download(
            options.change(EngineOptions, engine=engine, engine_option=(*kept, *(own.engine_option or ())))
        )


def _choose_download(options: PushOptions) -> ChooseFiles | None:
    if options.get(EngineOptions).engine == LLAMA_SERVER.name:
        return _download_gguf
    return partial(_download, options) if _recognizes(options) else None


def _download_gguf(sizes: Mapping[str, int], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """Leave out the weights that would be converted, which a download otherwise prefers."""
    if not (names := [name for name in sizes if name.endswith(".gguf")]):
        raise _needs_gguf(folder)
    return fetch_needed(names, wanted, fetch, folder)


def _download(options: PushOptions, sizes: Mapping[str, int], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """Refuse all that the settings show, before the weights travel."""
    root = folder / wanted
    choose_files(sizes, root, fetch, folder)
    own = options.get(EngineOptions)
    engine = str(own.engine)
    _find_task(engine, root)
    compute_gpu_needs(engine, _read_engine_options(own.engine_option), read_json(root / CONFIG), 0, is_float32=False)
    return fetch_for_engine(sizes, wanted, fetch, folder)


def _find_task(engine: str, root: Path) -> str:
    task = encoder_task(root, ignores_onnx=True) or GENERATE
    able = [name for name, tasks in FIELDS.items() if task in tasks]
    if task != GENERATE and engine not in able:
        only = "it only generates text" if engine == TRANSFORMERS_SERVE.name else "a site does not use it for that"
        raise UsageError(
            f"{ENGINES[engine].label} cannot serve {root}",
            why=f"this is a model for the task {task}, and {only}",
            mend=f"push it with --engine {' or '.join(able)}; or without --engine, which converts it",
        )
    if engine == SGLANG.name and task != GENERATE:
        _check_pooling(root)
    return task


def _check_pooling(root: Path) -> None:
    """SGLang takes the first token's vector of BERT and RoBERTa, whatever the model's files say."""
    pooling = read_json(root / "1_Pooling/config.json")
    takes_first = pooling.get("pooling_mode_cls_token") or pooling.get("pooling_mode") in ("cls", ["cls"])
    if pooling and not takes_first and read_json(root / CONFIG).get("model_type") in ("bert", "roberta", "xlm-roberta"):
        raise UsageError(
            f"SGLang would give wrong embeddings for {root}",
            why="it ignores the model's pooling, and takes the vector of the first token",
            mend="push it with --engine vllm; or without --engine, which converts it",
        )


def _prepare(push: Push) -> PreparedModel:
    options, root = push.options, push.options.file
    own = options.get(EngineOptions)
    engine, values = str(own.engine), _read_engine_options(own.engine_option)

    def check(names: Iterable[str]) -> None:
        for name in names:
            open_checked(root / name, push.stack).content.close()

    small, weights = choose_files(list_folder(root), root, check, root)
    config, task = read_json(root / CONFIG), _find_task(engine, root)
    if task == GENERATE:
        values |= choose_missing_parsers(engine, _read_given(own.engine_option), root, small)
    shards = [open_checked(path, push.stack) for path in weights]
    tensors = {name: tensor for path in weights for name, tensor in read_tensors(path).items()}
    _check_speculation(values, config, tensors)
    length = sum(shard.bytes for shard in shards)
    needs = compute_gpu_needs(engine, values, config, length, is_float32=_is_float32(tensors.values()))
    names = tuple(path.relative_to(root).as_posix() for path in weights)
    description = Description(weights=names, options=values, task=task, engine=engine)
    archive = pack_archive(description, root, small, push.stack, _write_prefixes(options) if task == EMBED else None)

    _note_remote_code(engine, (config, read_json(root / "tokenizer_config.json")))
    _report_needs(needs, config)
    _note_context(engine, values, config)
    outline = None
    if ENGINES[engine].takes_adapters:
        folder = root.absolute().resolve()
        own_name = options.source or name_cached_folder(folder.as_posix()) or folder.name
        known_as = list_base_names(options.source, own_name)
        outline = outline_folder(config, known_as, tensors, generates=task == GENERATE)
        if task == GENERATE:
            needs = add_adapter_needs(needs, values, config, tensors)
    facts = {"engine": engine, "engine_options": values, "gpu_bytes": needs.bytes}
    # A test load would need the GPUs, which the version before may be using.
    return PreparedModel(
        FOLDER_KINDS[engine],
        (archive, *shards),
        can_be_tried=False,
        facts=facts,
        gpu_needs=needs,
        outline=outline,
        engine_options=_spell(_read_lasting(own.engine_option)),
    )


def _write_prefixes(options: PushOptions) -> dict[str, bytes]:
    """Return the model's file of prefixes if the push changes them."""
    name, prefixes = "config_sentence_transformers.json", options.get(EncoderOptions).prefixes
    settings = read_json(options.file / name) | {"prompts": merge_prompts(options.file, prefixes)}
    return {name: json.dumps(settings).encode()} if prefixes else {}


def _check_speculation(options: Mapping[str, str], config: Mapping[str, Any], tensors: Iterable[str]) -> None:
    has_layers = read_number(text_config(config), "num_nextn_predict_layers") or any("mtp" in name for name in tensors)
    if (method := find_option(options, SPECULATION)) in MTP_METHODS and not has_layers:
        raise UsageError(
            f"the model cannot draft tokens with {method}",
            why="it has no layers for multi-token prediction",
            mend="choose n-grams, which work with every model",
        )


def _report_needs(needs: GpuNeeds, config: Mapping[str, Any]) -> None:
    if needs.request_bytes:
        current_reporter().finding(
            f"a copy needs about {size(needs.bytes)} of memory to start; each running request has a state of"
            f" {size(needs.request_bytes)}, and a site runs as many at once as fit"
        )
    elif count_cached_numbers(text_config(config)):
        current_reporter().finding(
            f"with the KV cache of one request, a copy needs about {size(needs.bytes)} of memory"
        )
    else:
        note(f"atoll: its {CONFIG} has no size of a KV cache, so sites count only {size(needs.bytes)} of weights")


def _note_context(engine: str, options: Mapping[str, str], config: Mapping[str, Any]) -> None:
    """Say how to get the whole context: a site gives the fewest GPUs that it can, and the engine takes what fits."""
    own = read_number(text_config(config), "max_position_embeddings")
    if ENGINES[engine].needs_gpu and own > DEFAULT_CONTEXT and not find_option(options, CONTEXT):
        option = "context-length" if engine == SGLANG.name else "max-model-len"
        note(
            f"atoll: sites make room for a context of {DEFAULT_CONTEXT:,} tokens, and longer requests may be refused;"
            f" for all of its {own:,}, add --engine-option {option}={own}"
        )


def _is_float32(tensors: Iterable[StoredTensor]) -> bool:
    """Whether most of the weights are. Many models keep a few small tensors in float32."""
    return sum(prod(tensor.shape) * (1 if tensor.dtype == "F32" else -1) for tensor in tensors) > 0


def _note_remote_code(engine: str, settings: Iterable[Mapping[str, Any]]) -> None:
    if any("auto_map" in setting for setting in settings):
        note(
            "atoll: the model names Python code of its own (auto_map), which is neither published nor run;"
            f" it loads only if {ENGINES[engine].label} has its architecture and its tokenizer built in"
        )


FORMAT: Final = ModelFormat(
    recognizes=_recognizes,
    prepare=_prepare,
    options=EngineOptions,
    check_before_download=_check_before_download,
    consult_site=_consult_site,
    choose_download=_choose_download,
)

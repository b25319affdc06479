"""A PEFT LoRA adapter, which the engine of the model that ``--base`` names applies. Only its two files travel."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from agent.cli.models.folder_files import read_json, read_tensors
from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.hugging_face.download import is_on_hub
from agent.cli.models.hugging_face.model_downloads import Fetch
from agent.cli.models.hugging_face.needed_files import files_within
from agent.cli.models.push_documents import find_former_version, present_deployment
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_rollouts, list_versions, suggest_model
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.cli.shared.residency_labels import find_common
from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.nonfinite_weights import find_nonfinite_tensor
from agent.features.model_servers.cli.engine_files import list_folder, open_checked, pack_archive
from agent.features.model_servers.cli.engine_format import EngineOptions
from agent.features.model_servers.cli.unconverted_models import check_no_conversion, explain_inherited, may_inherit
from agent.features.model_servers.drivers.model_archive import ADAPTER_CONFIG, ADAPTER_WEIGHTS, Description
from agent.features.model_servers.logic.base_outlines import list_base_names
from agent.features.model_servers.logic.lora_checks import (
    check_adapter,
    check_base_name,
    check_shapes,
    check_takes_adapters,
    read_base_name,
)
from agent.foundation.errors import NotFound, UsageError
from agent.logic.catalog.rollout import is_rollout
from agent.logic.identity.publisher_scope import check_base
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.catalog_documents import ModelVersion, ModuleShape
from agent.wire.model_kinds import ADAPTER


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterOptions:
    """For a LoRA adapter."""

    base: str | None = None
    ignore_base_name: bool = False


def _recognizes(options: PushOptions) -> bool:
    return options.get(AdapterOptions).base is not None


def _check_before_download(options: PushOptions) -> PushOptions:
    base = options.get(AdapterOptions).base
    if base is None:
        return options
    check_no_conversion(options, "--base")
    engine = options.get(EngineOptions)
    given = {
        "--engine": engine.engine,
        "--engine-option": engine.engine_option,
        "--replicas": options.replicas,
        "--replicas-max": options.replicas_max,
        "--replicas-min": options.replicas_min is not None,
        "--idle": options.idle is not None,
        "--gpu": options.gpu,
        "--memory-min": options.memory_min,
        "--power-min": options.power_min,
    }
    name = base.partition(":")[0]
    if flag := next(filter(given.get, given), ""):
        raise UsageError(
            f"an adapter takes no {flag}",
            why="it follows its base, whose engine applies it wherever that runs",
            mend=f"give it to the push of {name}",
        )
    if name == options.name:
        raise UsageError(f"{name} cannot be its own base", mend="give the adapter another name with --name")
    if not is_on_hub(options.file):
        if not options.file.is_dir():
            raise UsageError(f"{options.file} is no PEFT adapter", mend=f"name the directory with {ADAPTER_CONFIG}")
        _choose_files(list_folder(options.file), options.file, options.file)
    return replace(options, kind=ADAPTER)


def _consult_site(client: AdminClient, options: PushOptions) -> PushOptions:
    """Bind the adapter to a version of its base, and limit its residency to that version's."""
    if not (_recognizes(options) or (may_inherit(options) and options.get(EngineOptions).engine is None)):
        return options
    former = find_former_version(client, options)
    if not _recognizes(options) and former is not None and (name := former.base_name):
        with explain_inherited(f"--base {name}", f"{former.name}:{former.version}"):
            options = _check_before_download(options.change(AdapterOptions, base=name))
    named = options.get(AdapterOptions).base
    if named is None:
        return options
    is_repeated = former is not None and former.version == options.version
    if former is not None and is_repeated and former.base_name == named:
        named = former.base  # a pipeline pushes all its versions again, also after the base has moved on
    if options.scope.publisher is not None:
        check_base(options.scope.publisher, named)
    base = find_base(client, named)
    if not (is_repeated and options.no_deploy):  # that changes nothing, even if the base is retired by now
        check_takes_adapters(base)
    if options.residency is None and base.residency and not is_repeated:
        options = replace(options, residency=_limit_residency(client, former, base))
    return options.change(AdapterOptions, base=f"{base.name}:{base.version}")


def find_base(client: AdminClient, named: str) -> ModelVersion:
    """Return the version that ``NAME:VERSION`` names, or the one that the deployment of ``NAME`` names."""
    name, _, version = named.partition(":")
    if not (rows := list_versions(client, name)):
        mend = suggest_model(client, name) or "push the base first, with --engine; `atoll model list` shows the models"
        raise NotFound(f"there is no model {name}", mend=mend)
    known = ", ".join(clean(row.version) for row in rows)
    if not version:
        version = rows[0].version if len(rows) == 1 else _find_deployed_version(client, name, known)
    if (base := find_body(client, ModelVersion, "model", f"{name}:{version}")) is not None:
        return base
    if any(row.version == version for row in rows):
        why = "a training job has published it, and no engine serves it"
        raise UsageError(f"{name}:{version} takes no adapters", why=why, mend="push the model with --engine")
    raise NotFound(f"there is no {name}:{version}", why=f"its versions are {known}")


def _find_deployed_version(client: AdminClient, name: str, known: str) -> str:
    """The version that answers may be an older one, because the deployed one waits for its adapters."""
    deployment = present_deployment(PresentDeployment.read(client.get("/1/publishing", model=name)))
    if deployment is None or not deployment.is_active:
        raise UsageError(f"{name} is not deployed", mend=f"write {name}:VERSION; its versions are {known}")
    for rollout in list_rollouts(client, name) if is_rollout(deployment) else ():
        if rollout.established != deployment.version:
            former, new = f"{name}:{clean(rollout.established)}", f"{name}:{deployment.version}"
            raise UsageError(
                f"the base {name} may mean {former} or {new}",
                why=f"the rollout of {new} {'was taken back' if rollout.is_stopped else 'has not ended'}",
                mend=f"name the version that the adapter is trained for, as in {new}",
            )
    return deployment.version


def _limit_residency(client: AdminClient, former: ModelVersion | None, base: ModelVersion) -> tuple[str, ...]:
    """Return where both the base and the adapter's version before may be."""
    if former is None or former.residency in ((), base.residency):
        return base.residency
    if common := find_common(client, former.residency, base.residency):
        return common
    raise UsageError(
        f"{former.name} may be only in {', '.join(former.residency)}, and its base only in {', '.join(base.residency)}",
        mend="choose another base, or give --residency",
    )


def _choose_files(sizes: Mapping[str, int], root: Path, folder: Path) -> list[str]:
    """Return the names of the adapter's two files below ``folder``; raises ``UsageError`` if one is missing."""
    config, weights = (files_within(sizes, folder, root, name) for name in (ADAPTER_CONFIG, ADAPTER_WEIGHTS))
    if not config:
        inside = sorted((folder / name).parent for name in sizes if name.endswith(f"/{ADAPTER_CONFIG}"))
        mend = f"push {clean(inside[-1])}" if inside else "name the directory that peft's save_pretrained() has written"
        raise UsageError(f"{root} is no PEFT adapter", why=f"it has no {ADAPTER_CONFIG}", mend=mend)
    if not weights:
        is_pickled = files_within(sizes, folder, root, "adapter_model.bin")
        raise UsageError(
            f"{root} has no {ADAPTER_WEIGHTS}",
            why="adapter_model.bin is a pickle, which can run code when it is loaded" if is_pickled else "",
            mend="load the adapter with peft, and save it with save_pretrained()",
        )
    return config + weights


def _download(sizes: Mapping[str, int], wanted: str, fetch: Fetch, folder: Path) -> Path:
    fetch(_choose_files(sizes, folder / wanted, folder))
    return folder / wanted


def _prepare(push: Push) -> PreparedModel:
    root, own = push.options.file, push.options.get(AdapterOptions)
    named, paths = str(own.base), (root / ADAPTER_CONFIG, root / ADAPTER_WEIGHTS)
    for path in paths:
        open_checked(path, push.stack)
    shapes = {name: tensor.shape for name, tensor in read_tensors(root / ADAPTER_WEIGHTS).items()}
    _check_fit(read_json(root / ADAPTER_CONFIG), shapes, find_base(push.client, named), own)
    _check_finite(root / ADAPTER_WEIGHTS)
    archive = pack_archive(Description(base=named), root, paths, push.stack)
    return PreparedModel(ADAPTER, (archive,), can_be_tried=False, facts={"base": named}, base=named)


def _check_finite(weights: Path) -> None:
    try:
        tensor = find_nonfinite_tensor(weights)
    except OSError as error:
        raise unreadable(weights, error) from None
    if tensor is not None:
        raise UsageError(
            "the adapter has weights that are NaN or infinite",
            why=f"its tensor {tensor!r:.200} has some, as after a training that has diverged",
            mend="push an earlier checkpoint, or train it again with a lower learning rate",
        )


def _check_fit(
    config: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]], base: ModelVersion, own: AdapterOptions
) -> None:
    named = f"{base.name}:{base.version}"
    check_modules(config, check_adapter(config, shapes), base)
    if not (own.ignore_base_name or check_base_name(config, named, list_names(base))):
        stated = clean(read_base_name(config)[:200] or "a model that it does not name")
        note(
            f"atoll: the adapter was trained on {stated}, and it cannot be told whether {named} is that model;"
            " with another one of the same shapes, it responds badly without any error"
        )


def list_names(base: ModelVersion) -> tuple[str, ...]:
    """Return the names by which an adapter may know its base."""
    return list_base_names(base.source, base.source) if base.outline is None else base.outline.names


def check_modules(config: Mapping[str, Any], modules: Sequence[ModuleShape], base: ModelVersion) -> None:
    """Raise as ``check_shapes``, and warn if that cannot compare them all."""
    named = f"{base.name}:{base.version}"
    if base.outline is None or not check_shapes(config, modules, named, base.outline):
        note(
            f"atoll: not all shapes of {named} are known here; its sites compare the others when they load the adapter"
        )


def _check_options(options: PushOptions) -> None:
    if options.get(AdapterOptions).ignore_base_name and not _recognizes(options):
        raise UsageError("--ignore-base-name is only for an adapter", mend="add --base NAME, or leave it out")


FORMAT: Final = ModelFormat(
    recognizes=_recognizes,
    prepare=_prepare,
    options=AdapterOptions,
    check_before_download=_check_before_download,
    consult_site=_consult_site,
    choose_download=lambda options: _download if _recognizes(options) else None,
    check_options=_check_options,
)

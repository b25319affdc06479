"""Finds out what kind of model a push has, converts it if necessary, and opens the files to publish."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

from agent.cli.bundles.wheel_locking import locked_wheels
from agent.cli.bundles.wheel_targets import WheelTarget, sites
from agent.cli.models.code_bundling import bundled, is_code, open_blobs, read_fitted
from agent.cli.models.encoder_conversion import converted_encoder, encoder_task, golden_of
from agent.cli.models.folder_files import config_if_any
from agent.cli.models.formats.gguf import check_no_gguf_options, gguf_model, would_convert
from agent.cli.models.gguf_files import is_gguf
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.models.hugging_face.pipeline_conversion import (
    check_task,
    converted_pipeline,
    fitting_tasks,
    pipeline_task,
)
from agent.cli.models.hugging_face.torch_files import read_defaults, torch_files, torch_task
from agent.cli.models.language_conversion import GOLDEN as GENERATES
from agent.cli.models.language_conversion import NotConverted, converted, is_language_model
from agent.cli.models.model_files import ModelFile, opened
from agent.cli.models.push_documents import has_other_bytes
from agent.cli.models.push_options import PushOptions
from agent.cli.models.repeated_options import check_options_repeated, given_prefixes
from agent.cli.models.table_files import table_library
from agent.cli.models.table_push import check_no_table_options, prepare_table
from agent.cli.shared.client import AdminClient
from agent.cli.shared.reporting import current_reporter, note
from agent.foundation.errors import UsageError
from agent.logic.serving.hugging_face.torch_tasks import TORCH_TASKS, further_packages
from agent.logic.serving.language.tasks import EMBED
from agent.logic.serving.pipeline_tasks import REDUCIBLE, TASKS, UNSIGNED_INT8
from agent.wire.model_kinds import CODE, LANGUAGE, ONNX, PIPELINE, TRANSFORMERS, UPSTREAM, ModelKind


@dataclass(frozen=True, slots=True)
class PreparedModel:
    """What a push uploads."""

    kind: ModelKind
    files: Sequence[ModelFile]
    default_golden: str = ""
    """The golden question of a version that has no other."""
    upstream: str = ""
    """See ``ModelVersion``."""
    can_be_tried: bool = True
    """Whether the site has what it needs for a trial."""
    facts: Mapping[str, Any] = field(default_factory=dict)
    """What the check of a model of tables has found."""


def fetch_model(client: AdminClient, options: PushOptions, stack: ExitStack) -> PushOptions:
    """Download a model from Hugging Face, and return options that name its files; other options stay as they are."""
    if options.upstream is not None or not is_on_hub(options.file):
        return options
    _check_no_wheels(options)
    wants_projector = not (options.projector or options.convert or options.golden or options.precision)
    use = SizeCheck(
        needs_folder=bool(options.task or options.defaults),
        precision=options.precision,
        converts_gguf=partial(would_convert, client, options),
    )
    found = stack.enter_context(downloaded(options.file.as_posix(), use, wants_projector=wants_projector))
    fetched = replace(options, file=found.path, source=found.source, projector=options.projector or found.projector)
    check_task_option(fetched)
    return fetched


def prepare_model(
    client: AdminClient, options: PushOptions, photos: Sequence[Path], stack: ExitStack, *, may_run_code: bool
) -> PreparedModel:
    """Return the files to publish, which exist until ``stack`` is closed.

    Args:
        client: the site.
        options: with a ``file`` on this machine.
        photos: those of ``options.reduced_decoding``.
        stack: takes the temporary files.
        may_run_code: see ``Publisher``.

    Raises:
        UsageError: an option does not fit the model, or sites could not serve it.
    """
    if options.defaults and (options.upstream is not None or not _needs_transformers(options)):
        raise UsageError(
            f"--defaults does nothing for {options.file}",
            why="no pipeline of transformers fits it",
            mend="leave it out",
        )
    _check_reduced_decoding(options)
    _check_prefixes(options)
    check_options_repeated(client, options)
    if not (library := table_library(options.file) if options.upstream is None else ""):
        check_no_table_options(options)
    if options.upstream is None and is_gguf(options.file):
        return _prepare_gguf(client, options, stack)
    check_no_gguf_options(options)
    _check_precision(options)
    target = sites(is_login=client.is_login)
    if library:
        table = stack.enter_context(prepare_table(options, library, may_run_code=may_run_code, target=target))
        return PreparedModel(table.kind, table.files, facts=table.facts)
    if options.upstream is not None:
        upstream = f"{options.upstream}/{options.file}"
        content = upstream.encode()
        prepared = PreparedModel(UPSTREAM, (ModelFile(upstream, BytesIO(content), len(content)),), upstream=upstream)
    else:
        prepared = _prepare_converted(client, options, photos, stack) or _prepare_as_it_is(
            options, target, stack, may_run_code=may_run_code
        )
    if not prepared.kind.needs_approval:
        _check_no_wheels(options)
    return prepared


def _needs_transformers(options: PushOptions) -> bool:
    """Whether it is a model for a pipeline, and Atoll has no conversion for it."""
    if options.task:
        return options.task in TORCH_TASKS and bool(options.defaults or options.task not in fitting_tasks(options.file))
    is_converted = encoder_task(options.file) or pipeline_task(options.file) or is_language_model(options.file)
    return bool(torch_task(options.file) and (options.defaults or not is_converted))


def _prepare_converted(
    client: AdminClient, options: PushOptions, photos: Sequence[Path], stack: ExitStack
) -> PreparedModel | None:
    """Prepare a model from Hugging Face; None for any other."""
    if _needs_transformers(options):
        return _prepare_for_transformers(options, stack)
    try:
        return _convert(client, options, photos, stack)
    except NotConverted as error:
        if options.precision or photos or (options.task or torch_task(options.file)) not in TORCH_TASKS:
            raise
        note(f"atoll: the model is not converted: {error.why}")
    return _prepare_for_transformers(options, stack)


def _prepare_for_transformers(options: PushOptions, stack: ExitStack) -> PreparedModel:
    if options.precision:
        raise UsageError(
            f"--precision does nothing for {options.file}", why="transformers runs it as it is", mend="leave it out"
        )
    task = options.task or torch_task(options.file)
    further = further_packages(task, config_if_any(options.file))
    files = stack.enter_context(torch_files(options.file, task, read_defaults(options.defaults)))
    current_reporter().finding(
        f"transformers' pipeline {task} responds at /v2/models/{options.name}/ask;"
        f" it needs PyTorch, and runs only at sites with {', '.join(('torch', 'transformers', *further))}"
    )
    return PreparedModel(TRANSFORMERS, files, upstream=f"{TRANSFORMERS.mark}/{','.join(further)}")


def _report_comparison(options: PushOptions) -> Callable[[str], None] | None:
    """Return what shows the comparison with the original; None if there is to be none."""
    return None if options.no_check else current_reporter().finding


def _convert(
    client: AdminClient, options: PushOptions, photos: Sequence[Path], stack: ExitStack
) -> PreparedModel | None:
    file, report = options.file, _report_comparison(options)
    task, pipeline = ("", options.task) if options.task else (encoder_task(file), pipeline_task(file))
    if not (task or pipeline or is_language_model(file)):
        return None
    _check_no_wheels(options)  # before it is converted
    if task:
        files = stack.enter_context(converted_encoder(file, task, report, options.precision, given_prefixes(options)))
        return PreparedModel(LANGUAGE, files, golden_of(task))
    if pipeline:
        return PreparedModel(PIPELINE, _convert_pipeline(client, options, pipeline, photos, stack))
    return PreparedModel(LANGUAGE, stack.enter_context(converted(file, report, options.precision)), GENERATES)


def _convert_pipeline(
    client: AdminClient, options: PushOptions, task: str, photos: Sequence[Path], stack: ExitStack
) -> Sequence[ModelFile]:
    may_be_unsigned = options.precision == "int8" and options.version is not None and not photos
    first = stack.enter_context(ExitStack())
    report = _report_comparison(options)
    files = first.enter_context(converted_pipeline(options.file, task, report, options.precision, photos))
    if not may_be_unsigned or not has_other_bytes(client, options, [file.digest() for file in files]):
        return files
    first.close()
    note(f"atoll: checking whether {options.name}:{options.version} is this model as Atoll 0.3 rounded it")
    return stack.enter_context(converted_pipeline(options.file, task, None, UNSIGNED_INT8))


def _prepare_gguf(client: AdminClient, options: PushOptions, stack: ExitStack) -> PreparedModel:
    _check_no_wheels(options)
    report = _report_comparison(options)
    model = gguf_model(client, options, lambda path: converted(path, report, options.precision))
    kind, files, can_be_tried = stack.enter_context(model)
    return PreparedModel(kind, files, GENERATES, can_be_tried=can_be_tried)


def _prepare_as_it_is(
    options: PushOptions, target: WheelTarget, stack: ExitStack, *, may_run_code: bool
) -> PreparedModel:
    """Prepare Python code, or an ONNX model."""
    if not is_code(options.file):
        return PreparedModel(ONNX, stack.enter_context(opened(options.file)))
    if not may_run_code:
        raise UsageError(
            "the web UI does not deploy Python code", mend="push it with the command: atoll model push DIR --name NAME"
        )
    fitted = read_fitted(options.file)
    bundle = bundled(options.file, fitted)
    wheels = stack.enter_context(locked_wheels(bundle.needs, options.wheels, target=target))
    return PreparedModel(CODE, stack.enter_context(open_blobs(bundle, wheels, fitted)))


def check_task_option(options: PushOptions) -> None:
    """Raise ``UsageError`` if ``--task`` does not fit, as far as that is known before a download."""
    if options.task is None:
        return
    if options.task not in (tasks := TASKS | TORCH_TASKS):
        raise UsageError(f"there is no task {options.task!r:.80}", mend=f"give one of {', '.join(tasks)}")
    if options.upstream is not None:
        raise UsageError("--task does nothing with --upstream", why="the server runs the model", mend="leave it out")
    if not is_on_hub(options.file):  # otherwise after the download
        check_task(options.file, options.task)


def _check_precision(options: PushOptions) -> None:
    if options.precision is None:
        return
    if options.upstream is None and (
        options.task or pipeline_task(options.file) or encoder_task(options.file) == EMBED
    ):
        return  # the conversion checks it
    if options.upstream is not None or encoder_task(options.file) or not is_language_model(options.file):
        raise UsageError(
            f"--precision does nothing for {options.file}",
            why="only models that generate text, make embeddings or do a Hugging Face task are rounded",
            mend="leave it out",
        )


def _check_reduced_decoding(options: PushOptions) -> None:
    if not options.reduced_decoding:
        return
    is_converted = options.upstream is None and not _needs_transformers(options)
    if not is_converted or (options.task or pipeline_task(options.file)) not in REDUCIBLE:
        raise UsageError(
            f"--reduced-decoding does nothing for {options.file}",
            why=f"it is for Hugging Face models that are converted for {' or '.join(REDUCIBLE)}",
            mend="leave it out",
        )


def _check_prefixes(options: PushOptions) -> None:
    for role in given_prefixes(options):
        if options.upstream is not None or options.task or options.defaults or encoder_task(options.file) != EMBED:
            raise UsageError(
                f"--{role}-prefix does nothing for {options.file}",
                why="it is for Hugging Face models that are converted for embeddings",
                mend="leave it out",
            )


def _check_no_wheels(options: PushOptions) -> None:
    if options.wheels is not None:
        raise UsageError(
            f"--wheels does nothing for {options.file}",
            why="only Python models and tabular models have packages",
            mend="leave it out",
        )

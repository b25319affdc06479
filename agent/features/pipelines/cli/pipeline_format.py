"""A Hugging Face folder that is converted for the task of one of transformers' pipelines."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push, check_no_wheels
from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.push_documents import has_other_bytes
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.reporting import note
from agent.features.pipelines.cli.pipeline_conversion import converted_pipeline, pipeline_task
from agent.features.pipelines.cli.sample_photos import trial_photos
from agent.features.pipelines.cli.task_choice import needs_transformers
from agent.features.pipelines.logic.pipeline_tasks import REDUCIBLE, TASKS, UNSIGNED_INT8
from agent.foundation.errors import UsageError
from agent.wire.model_kinds import PIPELINE


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineOptions:
    """For the conversion."""

    reduced_decoding: Path | None = None
    photos: Sequence[Path] = ()
    """Those of ``reduced_decoding``; the push finds them."""


def _find_task(options: PushOptions) -> str:
    return options.get(TaskOptions).task or pipeline_task(options.file)


def _recognizes(options: PushOptions) -> bool:
    return bool(_find_task(options))


def _prepare(push: Push) -> PreparedModel:
    options = push.options
    check_no_wheels(options)
    task, photos = _find_task(options), options.get(PipelineOptions).photos
    may_be_unsigned = options.precision == "int8" and options.version is not None and not photos
    first = push.stack.enter_context(ExitStack())
    files = first.enter_context(
        converted_pipeline(options.file, task, push.report_comparison, options.precision, photos)
    )
    if may_be_unsigned and has_other_bytes(push.client, options, [file.digest() for file in files]):
        first.close()
        note(f"atoll: checking whether {options.name}:{options.version} is this model as Atoll 0.3 rounded it")
        files = push.stack.enter_context(converted_pipeline(options.file, task, None, UNSIGNED_INT8))
    return PreparedModel(PIPELINE, files)


def _find_photos(options: PushOptions) -> PushOptions:
    path = options.get(PipelineOptions).reduced_decoding
    return options.change(PipelineOptions, photos=trial_photos(path)) if path else options


def _check_reduced_decoding(options: PushOptions) -> None:
    if not options.get(PipelineOptions).reduced_decoding:
        return
    is_converted = options.upstream is None and not needs_transformers(options)
    if not is_converted or _find_task(options) not in REDUCIBLE:
        raise UsageError(
            f"--reduced-decoding does nothing for {options.file}",
            why=f"it is for Hugging Face models that are converted for {' or '.join(REDUCIBLE)}",
            mend="leave it out",
        )


FORMAT: Final = ModelFormat(
    recognizes=_recognizes,
    prepare=_prepare,
    takes_precision=_recognizes,
    tasks=TASKS,
    options=PipelineOptions,
    check_before_download=_find_photos,
    check_options=_check_reduced_decoding,
)

"""Chooses what a Hugging Face model is served for."""

from pathlib import Path

from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.hugging_face.download import is_on_hub
from agent.cli.models.push_options import PushOptions
from agent.features.language.cli.encoder_conversion import encoder_task
from agent.features.language.cli.language_conversion import is_language_model
from agent.features.pipelines.cli.pipeline_conversion import check_task, fitting_tasks, pipeline_task
from agent.features.pipelines.cli.torch_files import torch_task
from agent.features.pipelines.logic.pipeline_tasks import TASKS
from agent.features.pipelines.logic.torch_tasks import TORCH_TASKS
from agent.foundation.errors import UsageError


def check_task_option(options: PushOptions) -> None:
    """Raise ``UsageError`` if ``--task`` does not fit, as far as that is known before a download."""
    task = options.get(TaskOptions).task
    if task is None:
        return
    if task not in (tasks := TASKS | TORCH_TASKS):
        raise UsageError(f"there is no task {task!r:.80}", mend=f"give one of {', '.join(tasks)}")
    if options.upstream is not None:
        raise UsageError("--task does nothing with --upstream", why="the server runs the model", mend="leave it out")
    if not is_on_hub(options.file):  # otherwise after the download
        check_task(options.file, task)


def needs_transformers(options: PushOptions) -> bool:
    """Whether it is a model for a pipeline, and Atoll has no conversion for it."""
    given = options.get(TaskOptions)
    if given.task:
        return given.task in TORCH_TASKS and bool(given.defaults or given.task not in fitting_tasks(options.file))
    return bool(torch_task(options.file) and (given.defaults or not _find_converted_task(options.file)))


def choose_task(options: PushOptions) -> str:
    """Return what the model is served for; empty if it is not from Hugging Face."""
    given = options.get(TaskOptions)
    if given.task:
        return given.task
    if given.defaults:
        return torch_task(options.file)
    return _find_converted_task(options.file) or torch_task(options.file)


def _find_converted_task(path: Path) -> str:
    return encoder_task(path) or pipeline_task(path) or ("chat" if is_language_model(path) else "")

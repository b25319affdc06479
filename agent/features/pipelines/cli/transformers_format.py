"""A Hugging Face folder that is published as it is, for sites that run it with transformers."""

from typing import Final

from agent.cli.models.folder_files import config_if_any
from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.reporting import current_reporter
from agent.features.pipelines.cli.pipeline_format import PipelineOptions
from agent.features.pipelines.cli.task_choice import check_task_option, choose_task, needs_transformers
from agent.features.pipelines.cli.torch_files import read_defaults, torch_files, torch_task
from agent.features.pipelines.logic.torch_tasks import TORCH_TASKS, further_packages
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import ModelVersion
from agent.wire.model_kinds import TRANSFORMERS


def _find_task(options: PushOptions) -> str:
    return options.get(TaskOptions).task or torch_task(options.file)


def _prepare(push: Push) -> PreparedModel:
    options = push.options
    if options.precision:
        raise UsageError(
            f"--precision does nothing for {options.file}", why="transformers runs it as it is", mend="leave it out"
        )
    task = _find_task(options)
    further = further_packages(task, config_if_any(options.file))
    defaults = read_defaults(options.get(TaskOptions).defaults)
    files = push.stack.enter_context(torch_files(options.file, task, defaults))
    current_reporter().finding(
        f"transformers' pipeline {task} responds at /v2/models/{options.name}/ask;"
        f" it needs PyTorch, and runs only at sites with {', '.join(('torch', 'transformers', *further))}"
    )
    return PreparedModel(TRANSFORMERS, files, upstream=f"{TRANSFORMERS.mark}/{','.join(further)}")


def _takes_over(options: PushOptions) -> bool:
    if options.precision or options.get(PipelineOptions).reduced_decoding:
        return False
    return _find_task(options) in TORCH_TASKS


def _check_before_download(options: PushOptions) -> PushOptions:
    check_task_option(options)
    read_defaults(options.get(TaskOptions).defaults)
    return options


def _check_defaults(options: PushOptions) -> None:
    if options.get(TaskOptions).defaults and (options.upstream is not None or not needs_transformers(options)):
        raise UsageError(
            f"--defaults does nothing for {options.file}",
            why="no pipeline of transformers fits it",
            mend="leave it out",
        )


def _list_lasting_options(options: PushOptions) -> list[str]:
    given = options.get(TaskOptions)
    names = [f"task {given.task}"] if given.task else []
    if given.defaults:
        names.append("defaults")
    return names


def _must_repeat(option: str, options: PushOptions, _: ModelVersion) -> bool:
    if option == "defaults":
        return bool(choose_task(options))
    if not option.startswith("task ") or options.get(TaskOptions).task:
        return False
    return choose_task(options) not in ("", option.removeprefix("task "))


FORMAT: Final = ModelFormat(
    recognizes=needs_transformers,
    prepare=_prepare,
    takes_over=_takes_over,
    tasks=TORCH_TASKS,
    options=TaskOptions,
    check_before_download=_check_before_download,
    check_after_download=check_task_option,
    check_options=_check_defaults,
    list_lasting_options=_list_lasting_options,
    must_repeat=_must_repeat,
)

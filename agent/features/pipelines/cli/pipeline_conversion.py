"""Recognizes the folder of a model for one of transformers' pipelines.

``agent.features.pipelines.workers.export`` converts it.
"""

import contextlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from agent.cli.models.code_bundling import is_code
from agent.cli.models.folder_files import architecture_of, checked_weights, config_if_any
from agent.cli.models.model_files import ModelFile, opened
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note, show_activity
from agent.drivers.processes.converter_process import run_converter
from agent.features.language.cli.encoder_conversion import PACKAGES, encoder_task
from agent.features.language.cli.language_conversion import failure_of, require_converter
from agent.features.pipelines.logic.pipeline_tasks import TASKS, UNSIGNED_INT8
from agent.features.pipelines.logic.torch_tasks import fitting_torch_tasks
from agent.foundation.errors import UsageError

EXPORTER: Final = "agent.features.pipelines.workers.export.conversion"
LABELS_SHOWN_MAX: Final = 8
_LOOK_ALIKES: Final = {
    "audio-classification",
    "document-question-answering",
    "table-question-answering",
    "zero-shot-object-detection",
}
"""The architectures for these tasks are named like those for others."""


def pipeline_task(path: Path) -> str:
    """Return the task of the model in a folder; empty for anything else.

    A folder for embeddings or reranking, or with an ONNX file or Python code beside ``config.json``, is pushed as that
    kind of model instead.
    """
    if not path.is_dir() or any(path.glob("[!.]*.onnx")) or is_code(path) or encoder_task(path):
        return ""
    return next(iter(fitting_tasks(path)), "")


def fitting_tasks(path: Path) -> list[str]:
    """Return all tasks for which the model in a folder can be converted."""
    config = config_if_any(path)
    if _LOOK_ALIKES.intersection(fitting_torch_tasks(architecture_of(config), config)):
        return []
    return [name for name in TASKS if not _lacking(config, name)]


def check_task(path: Path, task: str) -> None:
    """Raise ``UsageError`` unless the model in a folder can do the task that ``--task`` names."""
    config = config_if_any(path)
    if task not in TASKS:  # the site that tries the model finds out
        why = "" if config else "a directory with config.json"
    elif not TASKS[task].label and task in fitting_torch_tasks(architecture_of(config), config):
        why = ""
    else:
        why = _lacking(config, task)
    if why:
        mend = "leave it out" + "".join(f", or give --task {fitting}" for fitting in fitting_tasks(path))
        raise UsageError(f"--task {task} does not fit {path}", why=f"the task needs {why}", mend=mend)


def _lacking(config: dict[str, Any], name: str) -> str:
    """Return what a task needs and the model with this ``config.json`` lacks; empty if it fits."""
    task, found = TASKS[name], architecture_of(config)
    if not found.endswith(task.architectures):
        has = f"the model's is {clean(found)}" if found else "this is no directory whose config.json names one"
        return f"an architecture like ...{task.architectures[0]}, and {has}"
    labels = [*map(str, given.values())] if isinstance(given := config.get("id2label"), dict) else []
    if task.label and not any(label.lower().startswith(task.label) for label in labels):
        has = clean(abridged(labels, LABELS_SHOWN_MAX)) if labels else "none"
        return f"a label that begins with {task.label!r}, and id2label in config.json has {has}"
    return ""


@contextlib.contextmanager
def converted_pipeline(
    path: Path,
    task: str,
    report: Callable[[str], None] | None = None,
    precision: str | None = None,
    photos: Sequence[Path] = (),
) -> Iterator[tuple[ModelFile, ...]]:
    """Convert the folder, and open the files to publish.

    With ``report``, the result is compared with the original, and it gets a line about that. With ``photos``, the
    model gets reduced decoding, which is tried on them.

    Raises:
        UsageError: the packages for that are missing, or sites would not answer as transformers does; says why.
    """
    if precision not in (None, "int8", UNSIGNED_INT8, "fp32"):
        raise UsageError(
            f"--precision {precision} is only for models that generate text",
            why=f"{path} is one for {task}",
            mend="give int8, or leave it out to keep fp32",
        )
    if not checked_weights(path):
        raise UsageError(
            f"{path} cannot be converted",
            why="it has no model.safetensors",
            mend=(
                "download that too; if the model has only pytorch_model.bin, "
                "load it with transformers and save it again"
            ),
        )
    require_converter(path, (*PACKAGES, *TASKS[task].packages))
    if task == pipeline_task(path):  # the user may not know that there is a choice
        for other in fitting_tasks(path)[1:]:
            note(f"atoll: the model is served for {task}; it also fits --task {other}")
    show_activity(f"atoll: converting the model for {task}, which takes about a minute")
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        done = run_converter(
            EXPORTER, task, path, "compare" if report else "", precision or "fp32", *photos, folder=made
        )
        if done.failure:
            raise failure_of(done)(
                f"{path} cannot be converted for {task}",
                why=clean(done.reason),
                mend=""
                if "--precision" in done.reason or "--reduced-decoding" in done.reason
                else "export it to ONNX yourself, and prepare its input in a Python model",
            )
        if report is not None:
            report(clean(done.text))
        with opened(Path(made, "model.onnx")) as files:
            yield files

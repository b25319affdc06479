"""Finds the mistakes of a job that show without data, before it is signed.

The job's code runs once, in the same sandbox as at a site.
"""

import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from agent.cli.jobs.code_recipes import with_recipe_name
from agent.cli.jobs.local_trainer import why_no_trainer
from agent.cli.jobs.model_use import names_in
from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.cli.jobs.train_signature import takes_run
from agent.drivers.system.blocking_call import run_blocking
from agent.drivers.system.extras import install_advice
from agent.drivers.system.installed_packages import version_of
from agent.drivers.system.platforms import IS_LINUX
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.errors import UsageError
from agent.foundation.ids import ID_BYTES, Digest, JobId
from agent.logic.bundles.code_bundle import CodeBundle, words
from agent.logic.bundles.missing_packages import lacking
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.planning.round_estimate import VALUE_BYTES
from agent.logic.serving.named.model_names import ModelNames
from agent.logic.training.code_report_filter import NO_EXAMPLE_HERE
from agent.logic.training.onnx_size import warn_of_onnx_size
from agent.logic.training.trainer_messages import AdapterOutline, AttemptFailed, LoadReply
from agent.wire.data_report import COLUMNS_MAX, NAME_CHARS_MAX

LOGS = "; see `atoll job logs`"
"""The end of a trainer's message that names its log; there is no such log before the job is submitted."""
_BUILDERS = ("torch", "onnxscript")
OF_MACHINE = ("ModuleNotFoundError", "ImportError")
"""Errors that may be specific to this machine, because sites may have other packages installed."""


@dataclass(frozen=True, slots=True)
class BuiltModel:
    """What the submission knows of a job's model."""

    kind: str = ""
    """The job's ``publish_as``."""
    values: int | None = None
    """The parameters that travel."""
    origin: str = "counted in the model"
    """How they were found, or why they were not."""
    buffer_values: int = 0
    """Those of them that are in buffers."""
    adapter: AdapterOutline | None = None


def check_without_data(spec: JobSpec, code: CodeBundle, base: Path | None, *, has_kind: bool = False) -> BuiltModel:
    """Build the model with its base.

    The model is also exported if the job publishes it and has an ``example``. These checks are left to the sites if
    this machine lacks Linux, PyTorch or a package that the code needs, or if the model's shape depends on the data.
    ``has_kind``: the job file has ``publish_as``, even if its value is empty.

    Raises:
        UsageError: the job would fail at every site, or could not publish its result.
    """
    why = why_no_trainer((*_BUILDERS, *spec.needs))
    if not why:
        with tempfile.TemporaryDirectory(prefix="atoll-submit-") as scratch:
            files = JobFiles(Path(scratch, "code"), base)
            files.code.write_bytes(replace(code, wheels=()).packed())
            try:
                built = run_blocking(_build(spec, code, files, Path(scratch, "jobs")))
            except AttemptFailed as error:
                why = str(error).removesuffix(LOGS)
                if error.cause == "code" and not any(attribute in why for attribute in OF_MACHINE):
                    raise UsageError(why) from None
            else:
                return BuiltModel(
                    spec.publish_as or built.kind,
                    built.size.shared_values,
                    buffer_values=built.size.buffer_values,
                    adapter=built.adapter,
                )
    if code.has_base_folder and spec.publish and not (has_kind or spec.publish_base or code.has_predict):
        remedy = install_advice("train") if lacking(_BUILDERS, version_of) else "correct that"
        remedy = remedy if IS_LINUX else "submit it from a machine with Linux"
        raise UsageError(
            "the model cannot be built here, so it is not known what the job publishes",
            why=why,
            mend=(
                f'{remedy}, or write publish_as into the job file: "language", "pipeline" for a text classifier, '
                'or "" for ONNX'
            ),
        )
    return BuiltModel(spec.publish_as, origin=why)


def build_shipped_recipe(spec: JobSpec) -> BuiltModel:
    """Count the parameters of a recipe that is part of this program."""
    if why := why_no_trainer(("torch",)):
        return BuiltModel(origin=why)
    with tempfile.TemporaryDirectory(prefix="atoll-submit-") as scratch:
        file_bytes = run_blocking(_measure_first_parameters(spec, Path(scratch)))
    return BuiltModel(values=file_bytes // VALUE_BYTES, origin="if the pictures have 28 x 28 pixels")


async def _measure_first_parameters(spec: JobSpec, folder: Path) -> int:
    trainers = Trainers(jobs_dir=folder)
    try:
        job = replace(spec, start="").job(identifier=JobId("site-1"), committee=())
        return (await trainers.initialise(job)).stat().st_size
    finally:
        await trainers.close()


def foreseen_differences(
    spec: JobSpec, code: CodeBundle | None, base: Path | None, replaced: ReplacedVersion, kind: str
) -> list[str]:
    """Export the untrained model for the served version's columns, and say what it inherits; ``kind``: as above."""
    if kind or not replaced.contract:
        return replaced.warnings(None, kind)
    try:
        with tempfile.TemporaryDirectory(prefix="atoll-submit-") as scratch:
            names = run_blocking(_exported_names(spec, code, base, replaced, Path(scratch)))
    except AttemptFailed as error:
        why = str(error).removesuffix(LOGS)
        if error.summary == NO_EXAMPLE_HERE:
            why = "the export needs an input, and submit reads no dataset; define example in the code"
        unknown = (
            f"only `atoll job try` can tell whether the model will differ from {replaced.name}; without data, {why}"
        )
        return [*replaced.warnings(None), unknown]
    differences = replaced.warnings(names) or [replaced.kept(names)]
    return [*differences, *replaced.route_warnings(names), *replaced.choices(names)]


async def _exported_names(
    spec: JobSpec, code: CodeBundle | None, base: Path | None, replaced: ReplacedVersion, folder: Path
) -> ModelNames | None:
    columns, files = replaced.columns(spec), None
    if why := why_no_trainer((*_BUILDERS, *spec.needs)):
        raise AttemptFailed(why)
    if len(columns) > COLUMNS_MAX or any(len(column.name.encode()) > NAME_CHARS_MAX for column in columns):
        raise AttemptFailed("it has too many columns, or their names are too long")
    if code is not None:
        spec, files = spec.with_code(Digest(bytes(ID_BYTES))), JobFiles(folder / "code", base)
        files.code.write_bytes(replace(code, wheels=()).packed())
    job = replace(spec, start="").job(identifier=JobId("site-1"), committee=())
    job, trainers = replace(job, contract=replaced.contract), Trainers(jobs_dir=folder / "jobs")
    try:
        parameters = await trainers.initialise(job, None, files)
        return names_in((await trainers.export(job, parameters, None, files, columns)).path)
    finally:
        await trainers.close()


async def _build(spec: JobSpec, code: CodeBundle, files: JobFiles, folder: Path) -> LoadReply:
    digest = Digest(bytes(ID_BYTES))  # it only names the parameters
    job = with_recipe_name(spec.with_code(digest).job(identifier=JobId("site-1"), committee=()), spec)
    job = replace(job, ties_once=replace(job, takes_run=takes_run(code)).may_tie_once)
    trainers = Trainers(jobs_dir=folder)
    try:
        built = await trainers.build(job, files)
        kind = built.kind
        if spec.publish and not (spec.publish_as or kind) and (warning := warn_of_onnx_size(built.size)):
            print(f"atoll: {warning}", file=sys.stderr)
        if spec.publish and not (kind or code.has_predict) and "example" in words(code):
            try:
                await trainers.export(job, await trainers.initialise(job, None, files), None, files)
            except AttemptFailed as error:
                if error.cause != "site":  # the word is no function
                    raise
        return built
    finally:
        await trainers.close()

"""Finds the fixed part of a job's model, ``base`` in the job file, and checks it before the job is signed."""

import asyncio
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from agent.bundles.base_folder import WEIGHTS
from agent.bundles.code_bundle import CodeBundle
from agent.bundles.missing_packages import lacking
from agent.cli.jobs.base_folder_packing import pack_weights, with_settings
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.shared.text_files import unreadable, unwritable
from agent.drivers.system.installed_packages import version_of
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.federation.job_spec import JobSpec
from agent.foundation.errors import Malformed, UsageError
from agent.foundation.ids import ID_BYTES, Digest, JobId
from agent.training.code_report_filter import BASE_DIFFERS, NOT_PUBLISHED
from agent.training.safetensors_header import FILE_BYTES_MAX, HEAD_BYTES_MAX, parse_tensor_file
from agent.training.trainer_messages import AttemptFailed

LOGS = "; see `atoll job logs`"
"""End of a trainer's message; there is no such log before the job is submitted."""


@contextmanager
def prepared_base(
    spec: JobSpec, job_file: Path, code: CodeBundle | None
) -> Iterator[tuple[CodeBundle | None, Path | None]]:
    """Give the code and the safetensors file that sites get; the file is None if the job has no ``base``.

    Raises:
        UsageError: it is missing, too large or damaged, or the job file has no ``share``.
        AtollError: its download has failed.
    """
    path, is_download = job_file.parent / spec.base, is_on_hub(Path(spec.base))
    if spec.publish_as and not (spec.base and (is_download or path.is_dir())):
        raise UsageError("publish_as is for jobs whose base is a folder", mend="leave it out")
    if not spec.base or code is None:
        yield code, None
        return
    if not spec.share:
        raise UsageError(
            "the job file has base but no share",
            why="without share, all parameters are exchanged, so no part of the model is fixed",
            mend='name the parameters that are trained; for peft: share = ["*lora_*", "*modules_to_save*"]',
        )
    if not is_download and not path.is_dir():
        yield code, _checked_file(path)
        return
    with tempfile.TemporaryDirectory(prefix="atoll-base-") as scratch:
        packed = Path(scratch, WEIGHTS)
        with ExitStack() as stack:
            if is_download:
                path = stack.enter_context(downloaded(spec.base, is_base=True)).path
            code = with_settings(code, path)
            try:
                with packed.open("wb") as out:
                    pack_weights(path, out)
            except OSError as error:
                raise unwritable(packed, error, "set TMPDIR to a folder with room") from None
        yield code, packed


def _checked_file(path: Path) -> Path:
    if not path.is_file():
        raise UsageError(
            f"there is no file or folder {path}",
            mend="`base` is a path relative to the job file's folder, or hf:OWNER/NAME",
        )
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            parse_tensor_file(file.read(HEAD_BYTES_MAX)).check_size(size)
    except OSError as error:
        raise unreadable(path, error) from None
    except Malformed as error:
        raise UsageError(
            f"{path} cannot be the base of a model",
            why=str(error),
            mend="download model.safetensors, or save a state dict with safetensors.torch.save_file",
        ) from None
    if size > FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large", why=f"the limit is {FILE_BYTES_MAX >> 30} GiB")
    return path.resolve()  # in the cache of Hugging Face it is a link


def check_base(spec: JobSpec, code: CodeBundle, base: Path, *, has_kind: bool = False) -> str:
    """Build the model once with its base, in the sandbox of a site; return the job's ``publish_as``.

    A machine that lacks PyTorch or a package that the code needs leaves this to the sites, and so does a model whose shape
    depends on the data. ``has_kind``: the job file has ``publish_as``, perhaps an empty one.

    Raises:
        UsageError: they do not fit together, or the job could not publish its result.
    """
    why = f"this machine lacks {missing}" if (missing := lacking(("torch", *spec.needs), version_of)) else ""  # fmt: skip
    if not why:
        with tempfile.TemporaryDirectory(prefix="atoll-submit-") as scratch:
            files = JobFiles(Path(scratch, "code"), base)
            files.code.write_bytes(replace(code, wheels=()).packed())
            try:
                kind = asyncio.run(_build(spec, files, Path(scratch, "jobs")))
            except AttemptFailed as error:
                why = str(error).removesuffix(LOGS)
                if error.summary in (BASE_DIFFERS, NOT_PUBLISHED):
                    raise UsageError(why) from None
            else:
                return spec.publish_as or kind
    if code.has_base_folder and spec.publish and not has_kind:
        raise UsageError(
            "the model cannot be built here, so it is not known what the job publishes", why=why,
            mend='correct that, or write publish_as into the job file: "language", "pipeline" for a text classifier, or "" for ONNX',
        )  # fmt: skip
    return spec.publish_as


async def _build(spec: JobSpec, files: JobFiles, folder: Path) -> str:
    digest = Digest(bytes(ID_BYTES))  # it only names the parameters
    trainers = Trainers(jobs_dir=folder)
    try:
        job = spec.with_code(digest).job(identifier=JobId("site-1"), committee=())
        return (await trainers.build(job, files)).kind
    finally:
        await trainers.close()

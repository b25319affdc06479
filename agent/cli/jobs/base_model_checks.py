"""Finds the fixed part of a job's model, ``base`` in the job file."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from agent.cli.jobs.base_folder_packing import packed_weights, with_settings, write_stand_in
from agent.cli.jobs.code_recipes import find_code_recipe
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.shared.text_files import unreadable, unwritable
from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.drivers.model_files.safetensors_files import read_header
from agent.drivers.system.platforms import IS_LINUX
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.base_folder import WEIGHTS
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.safetensors_header import FILE_BYTES_MAX, OLDER_FILE_BYTES_MAX, parse_tensor_file


@dataclass(frozen=True, slots=True)
class BaseFile:
    """A job's base as one safetensors file."""

    content: FileOfParts
    """What sites get. It is read from the user's own files."""
    path: Path
    """What a trainer on this machine gets."""


@contextmanager
def prepared_base(
    spec: JobSpec, job_file: Path, code: CodeBundle | None, *, will_train: bool = True
) -> Iterator[tuple[CodeBundle | None, BaseFile | None]]:
    """Give the code and the safetensors file that sites get; the file is None if the job has no ``base``.

    ``will_train``: on this machine. If the model is only built here, a large folder is not copied for that.

    Raises:
        UsageError: it is missing, too large or damaged, or the job file has no ``share``.
        AtollError: its download has failed.
    """
    path, is_download = job_file.parent / spec.base, is_on_hub(Path(spec.base))
    recipe = find_code_recipe(spec)
    if recipe and not (is_download or path.is_dir()):
        raise UsageError(f"there is no directory {path}", mend="`base` is a model's directory, or hf:OWNER/NAME")
    if spec.publish_as and not (spec.base and (is_download or path.is_dir())):
        key = "publish_base" if spec.publish_base else "publish_as"
        raise UsageError(f"{key} is for jobs whose base is a directory", mend="leave it out")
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
        yield _checked_file(code, path)
        return
    with ExitStack() as stack:
        packed = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-base-")), WEIGHTS)
        needs_weights = recipe is None or recipe.needs_weights(spec)
        if is_download:
            use = SizeCheck(is_base=True, needs_weights=needs_weights)
            path = stack.enter_context(downloaded(spec.base, use)).path
        if recipe:
            path = stack.enter_context(recipe.prepare_base(spec, path))
        code, weights = with_settings(code, path), packed_weights(path, needs_weights=needs_weights)
        try:
            _write_for_trainer(weights, packed, will_train=will_train)
        except OSError as error:
            raise unwritable(packed, error, "set TMPDIR to a directory with room") from None
        yield replace(code, has_large_files=parse_tensor_file(weights.head).is_large), BaseFile(weights, packed)


def _write_for_trainer(weights: FileOfParts, path: Path, *, will_train: bool) -> None:
    if not IS_LINUX:  # no trainer runs here
        return
    if weights.size > OLDER_FILE_BYTES_MAX and not will_train:
        write_stand_in(weights, path)
        return
    with weights.open() as content, path.open("wb") as out:
        shutil.copyfileobj(content, out)


def _checked_file(code: CodeBundle, path: Path) -> tuple[CodeBundle, BaseFile]:
    if not path.is_file():
        raise UsageError(
            f"there is no file or directory {path}",
            mend="`base` is a path relative to the job file's directory, or hf:OWNER/NAME",
        )
    try:
        size, header = path.stat().st_size, read_header(path)
    except OSError as error:
        raise unreadable(path, error) from None
    except Malformed as error:
        raise UsageError(
            f"{path} cannot be the base of a model",
            why=str(error),
            mend="download model.safetensors, or save a state dict with safetensors.torch.save_file",
        ) from None
    if size > FILE_BYTES_MAX:
        raise UsageError(
            f"{path} is too large", why=f"it has {size / 2**30:.1f} GiB, and the limit is {FILE_BYTES_MAX >> 30} GiB"
        )
    path = path.resolve()  # in the cache of Hugging Face it is a link
    return replace(code, has_large_files=header.is_large), BaseFile(FileOfParts(b"", [FilePart(path, 0, size)]), path)

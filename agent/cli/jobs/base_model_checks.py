"""Finds the fixed part of a job's model, ``base`` in the job file."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from agent.cli.jobs.base_folder_packing import pack_weights, with_settings
from agent.cli.jobs.detector_jobs import DetectorRecipe
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.shared.text_files import unreadable, unwritable
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.base_folder import WEIGHTS
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.safetensors_header import FILE_BYTES_MAX, HEAD_BYTES_MAX, parse_tensor_file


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
    if code and code.is_detector and not (is_download or path.is_dir()):
        raise UsageError(f"there is no directory {path}", mend="`base` is a detector's directory, or hf:OWNER/NAME")
    if spec.publish_as and not (spec.base and (is_download or path.is_dir())):
        raise UsageError("publish_as is for jobs whose base is a directory", mend="leave it out")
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
                path = stack.enter_context(downloaded(spec.base, SizeCheck(is_base=True))).path
            if code.is_detector:
                path = stack.enter_context(load_part(DetectorRecipe)().prepare_base(spec, path))
            code = with_settings(code, path)
            try:
                with packed.open("wb") as out:
                    pack_weights(path, out)
            except OSError as error:
                raise unwritable(packed, error, "set TMPDIR to a directory with room") from None
        yield code, packed


def _checked_file(path: Path) -> Path:
    if not path.is_file():
        raise UsageError(
            f"there is no file or directory {path}",
            mend="`base` is a path relative to the job file's directory, or hf:OWNER/NAME",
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

"""Opens the files of a model that sites run with transformers itself.

The first blob is JSON with the task and the folder's small files. The safetensors files follow as they are.
"""

import contextlib
import json
from base64 import b64encode
from collections.abc import Iterator
from fnmatch import fnmatch
from io import BytesIO
from pathlib import Path
from typing import Any

from agent.cli.models.code_bundling import is_code
from agent.cli.models.folder_files import architecture_of, checked_weights, config_if_any
from agent.cli.models.hugging_face.needed_files import SETTINGS
from agent.cli.models.model_files import ModelFile, opened_file
from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.pipelines.logic.torch_tasks import SETTINGS_BYTES_MAX, SETTINGS_FILE, fitting_torch_tasks
from agent.foundation.errors import UsageError
from agent.wire.limits import MODEL_FILES_MAX


def torch_task(path: Path) -> str:
    """Return the task of the model in a folder; empty if it has none, or is pushed as an ONNX file or as code."""
    if not path.is_dir() or any(path.glob("[!.]*.onnx")) or is_code(path):
        return ""
    config = config_if_any(path)
    return next(iter(fitting_torch_tasks(architecture_of(config), config)), "")


def read_defaults(text: str | None) -> dict[str, Any]:
    """Read ``--defaults``; the site that tries the model checks the values."""
    with contextlib.suppress(ValueError):
        if isinstance(defaults := json.loads(text or "{}"), dict):
            return defaults
    raise UsageError("--defaults is no JSON object", mend="""give one like '{"candidate_labels": ["cat", "dog"]}'""")


@contextlib.contextmanager
def torch_files(path: Path, task: str, defaults: dict[str, Any]) -> Iterator[tuple[ModelFile, ...]]:
    """Open the files to publish.

    Raises:
        UsageError: the weights are not safetensors, or the files are too many or too large.
    """
    if not checked_weights(path):
        raise UsageError(
            f"{path} has no model.safetensors",
            why="other formats can run code when they are loaded",
            mend="if you trust its pytorch_model.bin, load the model with transformers and save it again",
        )
    if len(shards := weight_files(path)) >= MODEL_FILES_MAX:
        raise UsageError(
            f"{path} has {len(shards)} files of weights, and a model may have {MODEL_FILES_MAX - 1}",
            mend="save it again with a larger max_shard_size",
        )
    with contextlib.ExitStack() as stack:
        small = {file.name: opened_file(file, stack) for file in sorted(path.iterdir()) if _is_settings(file)}
        if sum(file.bytes for file in small.values()) > SETTINGS_BYTES_MAX // 2:
            raise UsageError(
                f"the settings and the tokenizer in {path} have more than {SETTINGS_BYTES_MAX >> 21} MiB",
                mend="remove the files that transformers does not read",
            )
        files = {name: b64encode(file.content.read()).decode() for name, file in small.items()}
        content = json.dumps({"task": task, "defaults": defaults, "files": files}).encode()
        yield ModelFile(str(path), BytesIO(content), len(content)), *(opened_file(shard, stack) for shard in shards)


def _is_settings(file: Path) -> bool:
    is_known = SETTINGS_FILE.fullmatch(file.name) and any(fnmatch(file.name, pattern) for pattern in SETTINGS)
    return bool(is_known and file.lstat().st_size)

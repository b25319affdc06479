"""Makes the folder of a job's base beside the job's code, so that ``from_pretrained`` can read it.

See ``agent.logic.bundles.base_folder``.
"""

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from agent.logic.bundles.base_folder import FOLDER, VOCABULARY, WEIGHTS
from agent.logic.training.safetensors_header import OLDER_FILE_BYTES_MAX
from agent.workers.training.mapped_tensors import map_privately

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    # Their threads, one for each core of the machine, would exceed the site's limit.
    "TOKENIZERS_PARALLELISM": "false",
    "HF_DEACTIVATE_ASYNC_LOAD": "1",
}


def link_weights(source: Path, weights: Path) -> None:
    """Link the weights into the code's folder; before the sandbox closes, in which no link can be made or moved."""
    (source / FOLDER).mkdir()
    (source / FOLDER / WEIGHTS).symlink_to(weights)
    os.environ.update(ENVIRONMENT)
    logging.getLogger("transformers.modeling_utils").addFilter(_is_news)
    if weights.stat().st_size > OLDER_FILE_BYTES_MAX:  # with a smaller base, PyTorch stays as it is
        _map_without_reserve(weights)


def _map_without_reserve(weights: Path) -> None:
    """Let safetensors open weights that are larger than the machine's memory, as it could open their shards.

    It maps a file with ``UntypedStorage.from_file``, for which Linux wants to reserve the whole size.
    """
    usual = torch.UntypedStorage.from_file

    def from_file(filename: str, *arguments: Any, **keywords: Any) -> Any:
        shared, nbytes = keywords.get("shared"), keywords.get("nbytes", 0)
        if shared or nbytes <= OLDER_FILE_BYTES_MAX or not weights.samefile(filename):
            return usual(filename, *arguments, **keywords)
        with Path(filename).open("rb") as file:
            return torch.frombuffer(map_privately(file.fileno()), dtype=torch.uint8, count=nbytes).untyped_storage()

    torch.UntypedStorage.from_file = staticmethod(from_file)  # type: ignore[method-assign]


def write_vocabularies(source: Path, files: Mapping[str, memoryview]) -> None:
    """Add the files that have come with the weights."""
    for name, content in files.items():
        if VOCABULARY.fullmatch(name):
            (source / FOLDER / name).write_bytes(content)


def _is_news(record: logging.LogRecord) -> bool:
    """Filter out the report that each round would repeat, unless an error may refer to it.

    ``BaseModel`` makes the same check.
    """
    text = record.getMessage()
    return "LOAD REPORT" not in text or "MISMATCH" in text or "CONVERSION" in text

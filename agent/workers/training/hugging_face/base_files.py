"""Makes the folder of a job's base beside the job's code, so that ``from_pretrained`` can read it.

See ``agent.logic.bundles.base_folder``.
"""

import logging
import os
from collections.abc import Mapping
from pathlib import Path

from agent.logic.bundles.base_folder import FOLDER, VOCABULARY, WEIGHTS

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

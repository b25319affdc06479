"""Chooses the files of a folder at Hugging Face that a conversion needs, and refuses a model that would be too large.

The size of a converted model is estimated from below, so that nothing is refused here that could be published.
"""

import re
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path

import psutil

from agent.cli.models.folder_files import config_if_any
from agent.cli.models.hugging_face.file_sizes import SMALLER
from agent.cli.models.hugging_face.model_downloads import Fetch, FolderDownload
from agent.cli.models.hugging_face.needed_files import SETTINGS, files_within, find_weights
from agent.cli.shared.output import size
from agent.drivers.system.feature_registry import load_part
from agent.features.language.cli.encoder_conversion import OWN_GRAPH, PACKAGES, encoder_task
from agent.features.language.cli.encoder_settings import read_modules
from agent.features.language.cli.language_conversion import LLAMA_PACKAGES, is_generator, require_converter
from agent.features.language.cli.pipeline_support import PipelineSupport
from agent.foundation.errors import UsageError
from agent.wire.limits import BLOB_BYTES_MAX, OLDER_BLOB_BYTES_MAX

BITS_MIN, BITS_MAX = 4, 32
"""Fewest and most bits that a weight has in a converted model."""


class ConvertedFolderDownload(FolderDownload):
    """For text generators, encoders and pipelines."""

    def __init__(self) -> None:
        self._pipelines = load_part(PipelineSupport)()

    def fetch_converted(self, names: Collection[str], wanted: str, fetch: Fetch, folder: Path) -> bool:
        """See ``FolderDownload``."""
        within = partial(files_within, names, folder)
        root = folder / wanted
        fetch(within(root, *SETTINGS) + within(root / "additional_chat_templates", "*.jinja"))
        if (root / "genai_config.json").is_file():
            fetch(within(root, "model.onnx", "model.onnx.data"))
            return True
        places = [root, *(module.folder for module in read_modules(root))]
        fetch(name for place in places for name in within(place, *SETTINGS))
        weights = [name for place in places for name in find_weights(names, folder, place)]
        if encoder_task(root):
            for place in places[:2]:
                weights += within(place / OWN_GRAPH.parent, OWN_GRAPH.name, f"{OWN_GRAPH.name}?data")
        elif not self._pipelines.is_converted(root) and not is_generator(config_if_any(root)):
            return False
        fetch(weights)
        return bool(weights)

    def runs_unconverted(self, root: Path) -> bool:
        """See ``FolderDownload``."""
        return self._pipelines.runs_unconverted(root)

    def explain_refusal(self, root: Path) -> str:
        """See ``FolderDownload``."""
        return self._pipelines.explain_refusal(root)

    def check_weights(self, sizes: Mapping[Path, int], root: Path, precision: str | None, *, has_task: bool) -> None:
        """See ``FolderDownload``."""
        if any(file.name == OWN_GRAPH.name for file in sizes):  # that is published instead
            return
        config, is_pipeline = config_if_any(root), self._pipelines.is_converted(root)
        is_converted = is_pipeline or (not has_task and (encoder_task(root) or is_generator(config)))
        if not is_converted and (has_task or self.runs_unconverted(root)):
            return
        length = sum(length for file, length in sizes.items() if file.suffix == ".safetensors")
        stored = _bits_in(config.get("dtype") or config.get("torch_dtype")) or BITS_MAX
        is_rounded = not encoder_task(root) and not is_pipeline
        least = length * (converted_bits(precision) if is_rounded or precision else BITS_MAX) // stored
        if least > BLOB_BYTES_MAX:
            raise UsageError(
                f"{root} is too large",
                why=(
                    f"converted, it would have about {size(least)} or more, and a model may have {size(BLOB_BYTES_MAX)}"
                ),
                mend="choose a lower --precision, or push a GGUF file in parts" if is_rounded else SMALLER,
            )
        if least > OLDER_BLOB_BYTES_MAX and length > (memory := psutil.virtual_memory().total):
            raise UsageError(
                f"{root} is too large to be converted on this machine",
                why=f"its weights have {size(length)}, and the machine has {size(memory)} of memory",
                mend="push it from a machine with more memory, or push a GGUF file, which is not converted",
            )
        require_converter(root, LLAMA_PACKAGES if is_rounded else PACKAGES)


def converted_bits(precision: str | None) -> int:
    """Return the bits per weight of a converted text generator.

    Without a given precision the fewest bits are assumed, because a model that is too large gets those by default.
    """
    return _bits_in(precision) or BITS_MIN


def _bits_in(name: object) -> int:
    """Return the number in a name such as ``bfloat16`` or ``int8``; 0 if it has none."""
    return int(found[0]) if (found := re.search(r"\d{1,2}", str(name))) else 0

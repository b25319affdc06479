"""Refuses files by the sizes that Hugging Face lists, before they are downloaded.

The size of a converted model is estimated from below, so that nothing is refused here that could be published.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.cli.models.folder_files import config_if_any
from agent.cli.models.model_files import GRAPH_BYTES_MAX
from agent.cli.shared.output import size
from agent.features.language.cli.encoder_conversion import OWN_GRAPH, encoder_task
from agent.features.language.cli.language_conversion import is_generator, require_converter
from agent.features.model_servers.cli.gguf_files import SPLIT
from agent.features.pipelines.cli.pipeline_conversion import PACKAGES, pipeline_task
from agent.features.pipelines.cli.torch_files import torch_task
from agent.foundation.errors import UsageError
from agent.logic.training.safetensors_header import FILE_BYTES_MAX
from agent.wire.limits import BLOB_BYTES_MAX, MODEL_FILES_MAX

BITS_MIN, BITS_MAX = 4, 32
"""Fewest and most bits that a weight has in a converted model."""
_GGUF_BITS: Final = re.compile(r"(?:^|[-_.])(?:i?q|b?f|fp)(\d{1,2})(?=[-_.])", re.IGNORECASE)
"""As in ``Q4_K_M``, ``IQ3_XS`` or ``BF16``."""
_SMALLER: Final = "choose a smaller model, or run it in vLLM, Ollama or llama.cpp and push it with --upstream"


@dataclass(frozen=True, slots=True)
class SizeCheck:
    """What is going to be done with the files."""

    is_base: bool = False
    """Whether a job trains the model; otherwise it is pushed."""
    needs_folder: bool = False
    """Whether options of the push ask for the files of transformers, whatever else the repository has."""
    precision: str | None = None
    converts_gguf: Callable[[], bool] = lambda: False
    """Whether a single GGUF file would be converted. It is called only for one that is too large as it is."""

    def check(self, sizes: Mapping[Path, int], root: Path, *, has_projector: bool = False) -> None:
        """Check files that are fetched together; ``root``: the model's folder, which has its settings.

        Raises:
            UsageError: they are too large, or too many, or the packages that convert them are missing.
        """
        weights = [length for path, length in sizes.items() if path.suffix == ".safetensors"]
        if weights:  # even if a mirror lists no sizes
            self._check_weights(sum(weights), root, has_graph=any(file.name == OWN_GRAPH.name for file in sizes))
        parts = [path for path in sizes if path.suffix == ".gguf"]
        if len(parts) >= MODEL_FILES_MAX:
            why = f"it has {len(parts)}, and a model may have {MODEL_FILES_MAX - 1}"
            raise UsageError(f"{parts[0]} has too many parts", why=why, mend=SPLIT)
        for path, length in sizes.items():
            if path.suffix == ".onnx":
                _check(path, length, GRAPH_BYTES_MAX, "export it with external data")
            elif path.suffix == ".gguf" and length > BLOB_BYTES_MAX:
                self._check_gguf(path, length, is_alone=len(parts) == 1 and not has_projector)
            elif path.suffix != ".safetensors":
                _check(path, length, BLOB_BYTES_MAX, _SMALLER)

    def _check_gguf(self, path: Path, length: int, *, is_alone: bool) -> None:
        named = _GGUF_BITS.findall(path.name)
        bits = max(int(named[-1]), 1) if named else BITS_MAX
        if not is_alone or length * self._bits // bits > BLOB_BYTES_MAX or not self.converts_gguf():
            _check(
                path, length, BLOB_BYTES_MAX, f"choose a smaller file or one in parts, or download it yourself: {SPLIT}"
            )

    def _check_weights(self, length: int, root: Path, *, has_graph: bool) -> None:
        if self.is_base:
            _check(root, length, FILE_BYTES_MAX, "choose a smaller model")
            return
        if has_graph:  # that is published instead
            return
        config = config_if_any(root)
        is_converted = pipeline_task(root) or (not self.needs_folder and (encoder_task(root) or is_generator(config)))
        if not is_converted and (self.needs_folder or torch_task(root)):
            return
        stored = _bits_in(config.get("dtype") or config.get("torch_dtype")) or BITS_MAX
        is_rounded = not encoder_task(root) and not pipeline_task(root)
        least = length * (self._bits if is_rounded or self.precision else BITS_MAX) // stored
        if least > BLOB_BYTES_MAX:
            raise UsageError(
                f"{root} is too large",
                why=(
                    f"converted, it would have about {size(least)} or more, and a model may have {size(BLOB_BYTES_MAX)}"
                ),
                mend="choose a lower --precision, or push a GGUF file in parts" if is_rounded else _SMALLER,
            )
        require_converter(root, ("onnx",) if is_rounded else PACKAGES)

    @property
    def _bits(self) -> int:
        """Return the bits per weight of a converted text generator.

        Without a given precision the fewest bits are assumed, because a model that is too large gets those by default.
        """
        return _bits_in(self.precision) or BITS_MIN


def _bits_in(name: object) -> int:
    """Return the number in a name such as ``bfloat16`` or ``int8``; 0 if it has none."""
    return int(found[0]) if (found := re.search(r"\d{1,2}", str(name))) else 0


def _check(path: Path, length: int, most: int, mend: str) -> None:
    if length > most:
        why = f"it has {size(length)}, and may have {size(most)}"
        raise UsageError(f"{path} is too large", why=why, mend=mend)

"""Refuses files by the sizes that Hugging Face lists, before they are downloaded."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.cli.models.hugging_face.model_downloads import ChooseFiles, FolderDownload, GgufDownload
from agent.cli.models.model_files import GRAPH_BYTES_MAX
from agent.cli.shared.output import size
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError
from agent.logic.training.safetensors_header import FILE_BYTES_MAX
from agent.wire.limits import BLOB_BYTES_MAX

SMALLER: Final = "choose a smaller model, leave it to an engine with --engine, or push your own server with --upstream"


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
    needs_weights: bool = True
    """False for a job that begins with random ones."""
    choose: ChooseFiles | None = None
    """Set if the files are published as they are, so that no limit of a conversion applies."""

    def check(self, sizes: Mapping[Path, int], root: Path, *, has_projector: bool = False) -> None:
        """Check files that are fetched together; ``root``: the model's folder, which has its settings.

        Raises:
            UsageError: they are too large, or too many, or the packages that convert them are missing.
        """
        weights = [length for path, length in sizes.items() if path.suffix == ".safetensors"]
        if self.is_base:
            check_size(root, sum(weights), FILE_BYTES_MAX, "choose a smaller model")
        elif weights and self.choose is None:  # even if a mirror lists no sizes
            load_part(FolderDownload)().check_weights(sizes, root, self.precision, has_task=self.needs_folder)
        if parts := {path: length for path, length in sizes.items() if path.suffix == ".gguf"}:
            download = load_part(GgufDownload)()
            download.check_parts(parts, self.precision, self.converts_gguf, has_projector=has_projector)
        for path, length in sizes.items():
            if path.suffix == ".onnx":
                check_size(path, length, GRAPH_BYTES_MAX, "export it with external data")
            elif path.suffix not in (".gguf", ".safetensors"):
                check_size(path, length, BLOB_BYTES_MAX, SMALLER)


def check_size(path: Path, length: int, most: int, mend: str) -> None:
    """Raise ``UsageError`` if ``length`` is more than ``most`` bytes."""
    if length > most:
        why = f"it has {size(length)}, and may have {size(most)}"
        raise UsageError(f"{path} is too large", why=why, mend=mend)

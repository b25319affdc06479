"""Finds the projector of a GGUF model at Hugging Face, and refuses files by their listed sizes."""

import re
from collections.abc import Callable, Collection, Mapping
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Final

from agent.cli.models.hugging_face.file_sizes import check_size
from agent.cli.models.hugging_face.model_downloads import GgufDownload
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.client import AdminClient
from agent.features.language.cli.folder_download import BITS_MAX, converted_bits
from agent.features.model_servers.cli.gguf_files import SPLIT
from agent.features.model_servers.cli.gguf_format import GgufOptions, would_convert
from agent.foundation.errors import UsageError
from agent.wire.limits import BLOB_BYTES_MAX, MODEL_FILES_MAX

_GGUF_BITS: Final = re.compile(r"(?:^|[-_.])(?:i?q|b?f|fp)(\d{1,2})(?=[-_.])", re.IGNORECASE)
"""As in ``Q4_K_M``, ``IQ3_XS`` or ``BF16``."""


class ServedGgufDownload(GgufDownload):
    """For a model that llama-server runs, or that is converted."""

    def wants_projector(self, options: PushOptions) -> bool:
        """See ``GgufDownload``."""
        own = options.get(GgufOptions)
        return not (options.kind or own.projector or own.convert or options.golden or options.precision)

    def find_projector(self, name: str, names: Collection[str]) -> str:
        """See ``GgufDownload``."""
        return projector_for(name, names)

    def add_projector(self, options: PushOptions, projector: Path) -> PushOptions:
        """See ``GgufDownload``."""
        return options.change(GgufOptions, projector=projector)

    def would_convert(self, client: AdminClient, options: PushOptions) -> bool:
        """See ``GgufDownload``."""
        return would_convert(client, options)

    def check_parts(
        self, parts: Mapping[Path, int], precision: str | None, converts: Callable[[], bool], *, has_projector: bool
    ) -> None:
        """See ``GgufDownload``."""
        if len(parts) >= MODEL_FILES_MAX:
            why = f"it has {len(parts)}, and a model may have {MODEL_FILES_MAX - 1}"
            raise UsageError(f"{next(iter(parts))} has too many parts", why=why, mend=SPLIT)
        is_alone = len(parts) == 1 and not has_projector
        for path, length in parts.items():
            if length <= BLOB_BYTES_MAX:
                continue
            if is_alone and _estimate_converted(path, length, precision) <= BLOB_BYTES_MAX and converts():
                continue
            mend = f"choose a smaller file or one in parts, or download it yourself: {SPLIT}"
            check_size(path, length, BLOB_BYTES_MAX, mend)


def _estimate_converted(path: Path, length: int, precision: str | None) -> int:
    """Return the fewest bytes that a file of this name and length could have after its conversion."""
    named = _GGUF_BITS.findall(path.name)
    bits = max(int(named[-1]), 1) if named else BITS_MAX
    return length * converted_bits(precision) // bits


def projector_for(name: str, names: Collection[str]) -> str:
    """Return the projector with which a GGUF model reads pictures.

    The file is looked for beside the model and in the folders above; float16 is preferred.
    """
    places = PurePosixPath(name).parents
    found = [
        (places.index(path.parent), not re.search(r"(?<!b)f16", path.name.lower()), str(path))
        for path in map(PurePosixPath, names)
        if fnmatch(path.name.lower(), "*mmproj*.gguf") and path.parent in places
    ]
    return min(found)[2] if found and name.endswith(".gguf") else ""

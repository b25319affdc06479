"""What a comparison of a converted model with its original is asked, and how it can end."""

import contextlib
from dataclasses import dataclass
from pathlib import Path

import psutil

TEXTS = (
    "The truck brings the parcels on Thursday.",
    " It's 12345.67, ISN'T it?  We'll see:\n\n    x =  1\r\n\tif (a<=b) {return;} // camelCase ",
    "Größe, café, cafe\u0301, ﬁn, İ; Привет, мир! 你好。こんにちは 안녕 مرحبا नमस्ते 🙂\u00a0½",
)
"""Tokenizers differ in blanks, digits, case, accents and scripts."""
SAFELY = {"local_files_only": True, "trust_remote_code": False}
"""Arguments for loading anything from the folder."""
SPARE_BYTES = 768 << 20
"""Memory for computing, beside the weights."""


@dataclass(frozen=True, slots=True)
class ComparisonRequest:
    """What to compare."""

    source: str
    """The folder of the original."""
    graph: str
    """The converted model's file, without notes."""
    notes: dict[str, str]
    is_own_rounding: bool = True
    """Whether ``decoder_export`` has rounded the weights, so that the original can be rounded in
    the same way.
    """
    precision: str = "int8"
    """Of a text generator's weights."""
    transformer: str = ""
    """The subfolder with the encoder and its tokenizer."""


class Wrong(Exception):
    """The converted model answers differently; the text says how."""


class NotCompared(Exception):
    """The original cannot be run here; the text says why."""


def require_memory(weight_bytes: int) -> None:
    """Check that the machine, and the container if this is one, can hold this many weights.

    Raises:
        NotCompared: they cannot.
    """
    free, needed = psutil.virtual_memory().available, weight_bytes + SPARE_BYTES
    with contextlib.suppress(OSError, ValueError):
        free = min(free, int(Path("/sys/fs/cgroup/memory.max").read_text()))
    if needed > free:
        raise NotCompared(f"that takes {needed / 2**30:.1f} GiB of memory, and {free / 2**30:.1f} GiB are free")

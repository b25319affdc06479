"""Finds a dataset's files by the names that MNIST and similar datasets use.

Besides ``train-images-idx3-ubyte`` it accepts ``train-images.idx3-ubyte``, ``.gz``, and any capitalisation.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

TRAINED_ON = ("train",)
HELD_OUT = ("t10k", "test")
Kind = Literal["images", "labels"]
DIMENSIONS = {"images": 3, "labels": 1}
DEPTH_MAX = 2
"""Search depth; libraries store downloads in ``MNIST/raw``."""
FOLDERS_MAX = 100
NAMES_SHOWN = 3


def usual_name(prefix: str, kind: Kind) -> str:
    """Return the file name that MNIST uses."""
    return f"{prefix}-{kind}-idx{DIMENSIONS[kind]}-ubyte"


def find(folder: Path, prefixes: Iterable[str], kind: Kind) -> Path | None:
    """Return the file of the first prefix that has one; MNIST's own name is preferred.

    Raises:
        OSError: the folder cannot be read.
    """
    names = sorted(path.name for path in folder.iterdir())
    for prefix in prefixes:
        usual = usual_name(prefix, kind)
        if usual in names:
            return folder / usual
        pattern = re.compile(usual.replace("-", "[-._]") + r"(\.gz)?", re.IGNORECASE)
        if (found := next(filter(pattern.fullmatch, names), None)) is not None:
            return folder / found
    return None


def instead(folder: Path) -> str:
    """Describe what a folder holds instead, for the operator; empty if it cannot be read."""
    here: list[str] = []
    try:
        for parent, folders, names in os.walk(folder):
            depth = len(Path(parent).relative_to(folder).parts)
            folders[:] = sorted(folders)[:FOLDERS_MAX] if depth < DEPTH_MAX else []
            if depth and find(Path(parent), (*TRAINED_ON, *HELD_OUT), "images") is not None:
                return f"they are in {parent}: bind that directory"
            if not depth:
                here = [*sorted(names), *(f"{name}/" for name in folders)]
    except OSError:
        return ""
    if not here:
        return "the directory is empty"
    more = f" and {len(here) - NAMES_SHOWN} more" if len(here) > NAMES_SHOWN else ""
    return f"the directory holds {', '.join(here[:NAMES_SHOWN])}{more}"

"""Opens the hold-out of a dataset, with which model versions are checked."""

import os
from fnmatch import fnmatchcase
from pathlib import Path

from agent.drivers.datasets.idx_file_names import HELD_OUT, Kind, find, usual_name
from agent.foundation.frozen_struct import Struct
from agent.wire.data_minimum import NO_MINIMUM, Minimum


class Holdout(Struct):
    """The hold-out of one dataset, and the models that may be checked with it."""

    folder: Path
    models: tuple[str, ...]
    """Names, ``*`` for any."""
    query: str = ""
    share: float = 0.1
    code: str = "none"
    """``query``, ``share`` and ``code`` are the data set's settings ``query``, ``holdout`` and ``code``."""
    memory_bytes: int = 0
    """Limit of the process that reads the data; 0: none."""
    has_floor: bool = False
    """The data set has a floor or a residency, so only the verdict leaves, without figures."""
    minimum: Minimum = NO_MINIMUM
    notation: int = 0
    """As in ``LocalData``."""

    def may_run(self, *, is_approved: bool) -> bool:
        """Whether the operator lets a model's code see the data."""
        return self.code == "signers" or (self.code == "approved" and is_approved)

    def may_judge(self, model: str) -> bool:
        """Whether the operator allows the data to be used for the model."""
        return any(fnmatchcase(model, pattern) for pattern in self.models)

    def may_ask(self, model: str, *, is_approved: bool) -> bool:
        """Whether a rollout may name the columns that the model gets.

        The verdicts reveal something about these columns, so ``*`` alone does not allow it.
        """
        is_listed = any(pattern != "*" and fnmatchcase(model, pattern) for pattern in self.models)
        return is_listed or (self.may_judge(model) and self.may_run(is_approved=is_approved))

    def opened(self) -> tuple[int, int]:
        """Open images and labels read-only; return the descriptors.

        Raises:
            OSError: the folder has no hold-out, or cannot be read.
        """
        images = _open(self._file("images"))
        try:
            return images, _open(self._file("labels"))
        except OSError:
            os.close(images)
            raise

    def _file(self, kind: Kind) -> Path:
        return find(self.folder, HELD_OUT, kind) or self.folder / usual_name(HELD_OUT[0], kind)


def _open(path: Path) -> int:
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)

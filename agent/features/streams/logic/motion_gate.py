"""Decides which frames are worth a run of the model."""

import math
from collections.abc import Callable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.features.streams.logic.source_spec import LOOK_EVERY_S

COLUMNS, ROWS = 80, 45
"""The grid of patches. A patch averages out the sensor's noise, and a distant person still covers several."""
LINGER_S: Final = 3.0
"""Frames pass for this long after a motion, so that tracks can be confirmed or ended."""
RECHECK_S: Final = 1.0
"""Frames so soon after a motion pass anyway, and are not compared."""
_CHANGE_MIN, _PATCHES_MIN = 0.12, 2
"""Motion is a change by this share of the mean brightness, in so many patches."""
_NOISE: Final = 4.0
"""Grey levels by which a patch of a dark picture changes without any motion."""


class MotionGate:
    """Compares a frame with the last one that had motion, so that slow motion adds up at any frame rate."""

    def __init__(self, watched: NDArray[np.bool_] | None = None) -> None:
        """``watched``: the patches in which motion counts; None for all."""
        self.has_motion, self._watched = False, watched
        self._reference: NDArray[np.float32] | None = None
        self._moved_at = self._passed_at = -math.inf

    def passes(self, patches: Callable[[], NDArray[np.uint8]], now: float) -> bool:
        """Return whether to analyse a frame, given its brightness in ``ROWS`` x ``COLUMNS`` patches."""
        if now - self._moved_at < RECHECK_S:
            return True
        grey = patches().astype(np.float32) + 1
        if self._watched is not None:
            grey = grey[self._watched]
        if has_changed := self._reference is None or _differs(grey, self._reference):
            self._moved_at = now
        self.has_motion = now - self._moved_at <= LINGER_S
        is_due = now - self._passed_at >= LOOK_EVERY_S
        if has_changed or is_due:
            self._reference = grey
        if self.has_motion or is_due:
            self._passed_at = now
        return self.has_motion or is_due


def _differs(grey: NDArray[np.float32], reference: NDArray[np.float32]) -> bool:
    """A change of exposure, which scales the whole picture, does not count."""
    if not grey.size:
        return False
    total = float(grey.sum())
    change = np.abs(grey - reference * (total / float(reference.sum())))
    return bool(np.count_nonzero(change > max(_CHANGE_MIN * total / grey.size, _NOISE)) >= _PATCHES_MIN)

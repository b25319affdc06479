"""Finds the inputs on which two versions disagree, and which version a label proves right.

A comparison needs independent cases. A camera shows one person in many frames and one parked car all day, so
``SeenDisagreements`` lets each of them count once.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from statistics import fmean

from agent.features.learning.logic.labels import Label, LabelledBox
from agent.logic.serving.model_answers import overlap

OVERLAP_MIN = 0.5
"""Intersection over union from which two boxes show the same object, as in PASCAL VOC."""
ROUNDING = 1e-4
"""Numbers that differ by a smaller share are the same answer."""
THUMBNAIL_SIDE = 32
CHANGE_MIN = 0.1
"""Two pictures differ if a pixel of their thumbnails does by this share of the contrast, so also in the dark."""
NOISE = 2
"""Grey levels by which compression changes a thumbnail."""
THUMBNAILS_MAX = 256
"""More than most comparisons have; each new picture is compared with all of them."""
DISPUTES_PER_AGREED = 2
FRAMES_REMEMBERED = 5
"""After so many other disputes at a camera, an object in the same place counts as a new one."""
OUTCOMES = {1: "win", -1: "loss", 0: "tie"}
"""What a person is told for each result of ``gain``."""


def error(answer: Label | None, label: Label) -> float:
    """Return 1 for a wrong class, the distance between numbers, or the count of missed and false boxes."""
    if isinstance(answer, list) and isinstance(label, list):
        return sum(map(len, unmatched(answer, label)))
    if isinstance(answer, str) and isinstance(label, str):
        return float(answer != label)
    if isinstance(answer, int | float) and isinstance(label, int | float):
        return 0.0 if math.isclose(answer, label, rel_tol=ROUNDING) else abs(answer - label)
    return math.inf  # no answer, or one of another kind


def gain(served: Label | None, candidate: Label | None, label: Label) -> int:
    """Return 1 if the candidate's answer is nearer to the label, -1 if the served version's is, and else 0."""
    before, after = error(served, label), error(candidate, label)
    return (after < before) - (after > before)


def unmatched(some: Sequence[LabelledBox], others: Sequence[LabelledBox]) -> tuple[list[LabelledBox], ...]:
    """Pair the boxes off greedily; returns those of either side that are left."""
    left, free = [], list(others)
    for box in some:
        best, at = max(((_likeness(box, other), at) for at, other in enumerate(free)), default=(0.0, 0))
        if best >= OVERLAP_MIN:
            del free[at]
        else:
            left.append(box)
    return left, free


def _likeness(one: LabelledBox, other: LabelledBox) -> float:
    return overlap(one["box"], other["box"]) if one["label"] == other["label"] else 0.0


class SeenDisagreements:
    """Remembers the disputed pictures of one comparison."""

    def __init__(self) -> None:
        self._thumbnails: deque[bytes] = deque(maxlen=THUMBNAILS_MAX)
        self._boxes: defaultdict[str, deque[list[LabelledBox]]] = defaultdict(lambda: deque(maxlen=FRAMES_REMEMBERED))

    def admit(self, thumbnail: bytes, source: str, served: Label | None, candidate: Label | None) -> bool:
        """Remember a dispute, unless it repeats an earlier one. ``source`` is empty if no stream has sent it."""
        if any(_look_alike(thumbnail, other) for other in self._thumbnails):
            return False
        if source and isinstance(served, list) and isinstance(candidate, list):
            boxes = [box for side in unmatched(served, candidate) for box in side]
            earlier = [box for frame in self._boxes[source] for box in frame]
            if 2 * sum(any(_likeness(box, other) >= OVERLAP_MIN for other in earlier) for box in boxes) >= len(boxes):
                return False
            self._boxes[source].append(boxes)
        self._thumbnails.append(thumbnail)
        return True


def _look_alike(one: bytes, other: bytes) -> bool:
    brighter, allowed = fmean(one) - fmean(other), max(NOISE, CHANGE_MIN * (max(one) - min(one)))
    return abs(brighter) <= allowed and all(abs(a - b - brighter) <= allowed for a, b in zip(one, other, strict=True))


class LabelPriorities:
    """Chooses the inputs that a labeller gets first."""

    def __init__(self) -> None:
        self._credit = Counter[str]()

    def wants(self, served: Label, candidate: Label) -> bool:
        """Take each dispute, and some agreed answers of disputed classes, which tell how common those really are."""
        if not isinstance(served, str) or not isinstance(candidate, str):
            return bool(error(candidate, served))
        if served != candidate:
            self._credit.update((served, candidate))
        elif self._credit[served] < 2 * DISPUTES_PER_AGREED:
            return False
        else:
            self._credit[served] -= 2 * DISPUTES_PER_AGREED
        return True

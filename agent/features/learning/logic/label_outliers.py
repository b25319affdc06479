"""Finds the few labels that are probably slips of the hand, and that would outweigh all others.

A number with a misplaced decimal mark has a larger squared error than thousands of right ones. A misspelt class is a
class of its own, and counts as much as any other in a mean over classes.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from agent.features.learning.logic.disagreements import error
from agent.features.learning.logic.labels import Label

NUMBERS_MAX: Final = 3
"""More wild errors than these are no slips, but a fault of the model."""
ERROR_FACTOR: Final = 5
"""By which a mistyped number is further from every answer than all other labels are."""
LABELS_MIN: Final = 20
"""Fewer do not show what is usual."""


def find_mistyped(labels: Sequence[Label], answers: Sequence[Sequence[Label]]) -> set[int]:
    """Return the places of the doubtful labels. ``answers`` has those of all versions for each label."""
    if len(labels) < LABELS_MIN:
        return set()
    return _stray_classes(labels, answers) | _wild_numbers(labels, answers)


def _stray_classes(labels: Sequence[Label], answers: Sequence[Sequence[Label]]) -> set[int]:
    """Return the labels whose class no other label has, and no answer."""
    counts = Counter(label for label in labels if isinstance(label, str))
    answered = {answer for row in answers for answer in row if isinstance(answer, str)}
    stray = {name for name, count in counts.items() if count == 1} - answered
    return {place for place, label in enumerate(labels) if isinstance(label, str) and label in stray}


def _wild_numbers(labels: Sequence[Label], answers: Sequence[Sequence[Label]]) -> set[int]:
    errors = {
        place: min(error(answer, label) for answer in answers[place])
        for place, label in enumerate(labels)
        if isinstance(label, int | float)
    }
    largest = sorted(errors, key=errors.__getitem__, reverse=True)[: NUMBERS_MAX + 1]
    if len(largest) <= NUMBERS_MAX or not (usual := errors[largest[-1]]):
        return set()
    return {place for place in largest if errors[place] > ERROR_FACTOR * usual}

import math

import pytest

from agent.features.learning.logic.labels import checked_label, label_of
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import Detection, Result


@pytest.mark.parametrize(
    ("given", "task"),
    [
        *((name, "class") for name in ("../up", "a/b", ".hidden", "", "a\0", "x" * 201, [], None)),
        *(([{"label": "a", "box": box}], "boxes") for box in ([5, 5, 1, 1], [0, 0, math.nan, 5], [20, 0, 30, 5], [1])),
        ("person", "boxes"),
    ],
)
def test_a_label_that_would_break_a_folder_of_pictures_is_refused(given, task):
    with pytest.raises(UsageError):
        checked_label(given, task, (), (10, 10))


def test_an_answer_loses_weak_boxes_and_those_of_other_classes():
    found = tuple(Detection(*pair, (1, 2, 3, 4)) for pair in (("Person", 0.9), ("car", 0.9), ("person", 0.2)))
    assert label_of(Result(found), ["person"]) == [{"label": "person", "box": [1, 2, 3, 4]}]


def test_a_whole_number_beyond_the_range_of_floats_is_refused():
    with pytest.raises(UsageError, match="is not a number"):
        checked_label(10**400, "value", (), None)

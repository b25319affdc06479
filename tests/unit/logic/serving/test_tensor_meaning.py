"""Which differences between two versions change what a tensor means."""

from dataclasses import replace

import pytest

from agent.logic.serving.named.model_names import NOTE, Prediction, Term, names_of
from agent.logic.serving.tensor_meaning import read_meaning
from tests.unit.logic.serving.rent_signature import rent


def find_change(before, after):
    return read_meaning(after).find_change(read_meaning(before).fingerprint())


@pytest.mark.parametrize(
    ("after", "change"),
    [
        (rent(cities=("Bonn", "Lodz", "Oslo")), "the code of 'Lodz' at element 0 is now 1"),
        (rent(cities=("Lodz", "Rome")), "code 1 at element 0 is now 'Rome'"),
        (rent(cities=()), "element 0 is now a number with scale 1 and offset 0"),
        (rent(numbers=("floor", "living area")), "the column at element 1 is now 'floor'"),
        (rent(scale=0.5), "element 1 is now a number with scale 0.5 and offset 0"),
        (rent(classes=("dear", "cheap")), "the name of class 0 is now 'dear'"),
        (rent(), ""),
        (rent(cities=("Lodz", "Oslo", "Bonn")), ""),
        (rent(classes=("cheap", "dear", "absurd")), ""),
        (rent(classes=("0", "1"), numbers=("x1", "x2")), ""),
        (rent(numbers=("living_area", "floor"), scale=1.0000001), ""),
        (rent(numbers=("floor",)), ""),
    ],
)
def test_only_a_contradiction_is_a_change(after, change):
    assert find_change(rent(), after) == change


def test_categories_that_are_their_own_codes_may_grow():
    before = rent(cities=("3", "7"), codes=(3, 7))
    assert not find_change(before, rent(cities=("1", "3", "7"), codes=(1, 3, 7)))
    assert find_change(before, rent(cities=("3", "7"), codes=(0, 1)))


def test_a_regressor_with_another_target_is_a_change():
    def predicting(target):
        names = replace(names_of(rent()), prediction=Prediction(0, values=(Term(target),)))
        return replace(rent(), notes=((NOTE, names.written()),))

    assert "is now 'price'" in find_change(predicting("rent"), predicting("price"))
    assert not find_change(predicting("value"), predicting("rent"))


def test_the_labels_of_a_plain_file_count():
    assert find_change(rent(), replace(rent(), notes=(("labels", "dear\ncheap"),)))
    assert not find_change(rent(), replace(rent(), notes=(("labels", '["cheap", "dear"]'),)))

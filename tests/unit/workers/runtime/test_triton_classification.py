"""The most probable classes of an output as text, in Triton's format."""

import numpy as np
import pytest

from agent.logic.serving.onnx.class_labels import labels_in
from agent.workers.runtime.triton_classification import best_classes


@pytest.mark.parametrize(
    "metadata",
    [
        {"labels": "cat\ndog"},
        {"labels": '["cat", "dog"]'},
        {"names": "{0: 'cat', 1: 'dog'}"},
        {"names": '{"0": "cat", "1": "dog"}'},
    ],
)
def test_labels_are_read_as_exporters_write_them(metadata: dict[str, str]) -> None:
    assert labels_in(metadata) == {0: "cat", 1: "dog"}


@pytest.mark.parametrize("text", ["", "{0: ", "[" * 100_000, "{0: open('x')}", "{'a': 'b'}"])
def test_what_is_no_list_of_labels_is_none(text: str) -> None:
    assert labels_in({"names": text}) == {}


@pytest.mark.parametrize("text", ["[0xN]", "{0xN: 'a'}", "{0: 0xN}", "{'N': 'a'}", "[0xN + 1j]"])
def test_labels_with_a_number_of_thousands_of_digits_are_ignored(text: str) -> None:
    assert labels_in({"names": text.replace("N", "9" * 5000)}) == {}


def test_each_row_of_a_batch_has_its_best_classes_first() -> None:
    scores = np.array([[0.25, 0.5, 0.25], [3, 1, 2]], np.float32)
    found = best_classes(scores, 2, {0: "cat", 1: "dog"}, is_batch=True)
    assert found.tolist() == [["0.500000:1:dog", "0.250000:0:cat"], ["3.000000:0:cat", "2.000000:2"]]


def test_without_a_batch_all_numbers_are_one_list_and_whole_ones_stay_whole() -> None:
    scores = np.array([[[7]], [[9]]], np.int32)
    assert best_classes(scores, 5, {}, is_batch=False).tolist() == ["9:1", "7:0"]


def test_an_empty_output_has_no_classes() -> None:
    empty = np.zeros((0, 3), np.float32)
    assert best_classes(empty, 2, {}, is_batch=True).size == 0
    assert best_classes(empty, 2, {}, is_batch=False).size == 0


def test_what_is_no_number_is_no_best_class() -> None:
    scores = np.array([[np.nan, -np.inf, 1.0]], np.float32)
    assert best_classes(scores, 2, {}, is_batch=True).tolist() == [["1.000000:2", "-inf:1"]]

"""A result has each name of a tied weight."""

import numpy as np
import pytest
from safetensors.numpy import load, save_file

from agent.drivers.model_files.untied_parameters import untied
from agent.foundation.errors import Malformed
from agent.logic.training.safetensors_header import parse_tensor_file

TENSORS = {"bias": np.ones(3, "f4"), "words": np.eye(2, dtype="f4")}


def stored(folder, *ties):
    save_file(TENSORS | dict.fromkeys(ties, np.empty(0, "f4")), folder / "digest", {"atoll": "code/1"})
    return folder / "digest"


def test_each_name_gets_the_values_and_the_file_names_its_source(tmp_path):
    content = untied(stored(tmp_path, "a tied to words", "z tied to words")).open().read()
    np.testing.assert_equal(load(content), TENSORS | {"a": TENSORS["words"], "z": TENSORS["words"]})
    header = parse_tensor_file(content)
    assert (header.label, header.untied_from) == ("code/1", "digest")


def test_the_mark_of_a_buffer_is_left_out(tmp_path):
    np.testing.assert_equal(load(untied(stored(tmp_path, "bias is a buffer")).open().read()), TENSORS)


def test_parameters_without_ties_stay_and_a_loose_tie_is_refused(tmp_path):
    assert untied(stored(tmp_path)) is None
    with pytest.raises(Malformed, match="'a' is tied to a tensor that"):
        untied(stored(tmp_path, "a tied to nothing"))

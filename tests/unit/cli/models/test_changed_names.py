"""A push names the inputs and outputs that it takes away."""

from unittest.mock import Mock

import pytest

from agent.cli.models.changed_names import warn_of_changed_names
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec


def describe(*sides):
    inputs, outputs = (tuple(TensorSpec(name, DATATYPES["FP32"], (1,)) for name in names) for names in sides)
    return Signature("m", "1", inputs, outputs).metadata().decode()


@pytest.mark.parametrize(
    ("inputs", "outputs", "lost"), [("x", "yz", ""), ("a", "y", "input x"), ("x", "z", "output y")]
)
def test_only_a_lost_name_is_worth_a_warning(capsys, inputs, outputs, lost):
    client = Mock(get=Mock(return_value={"metadata": describe("x", "y")}))
    warn_of_changed_names(client, "m", describe(inputs, outputs))
    assert capsys.readouterr().err.partition("lacks the ")[2].partition(" of m:1")[0] == lost

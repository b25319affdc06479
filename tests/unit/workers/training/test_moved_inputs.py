"""After its inputs have moved, a model answers as it did."""

from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn
from torch.nn.functional import one_hot

from agent.logic.serving.named.model_names import Column
from agent.workers.training.moved_inputs import InputProbe
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import made_up_rows, table_of

COLUMNS = [Column("age", "number"), Column("bmi", "number"), Column("city", "class", classes=("x", "y", "z"))]


def earlier(table):
    return torch.column_stack([table["age"], table["bmi"].log1p(), one_hot(table["city"], 3)])


def rotated(table):
    return earlier(table).roll(-1, 1)


def network(*first):
    torch.manual_seed(0)
    model = nn.Sequential(*first, nn.Linear(5, 5), nn.ReLU(), nn.Linear(5, 2)).eval()
    for tensor in model.state_dict().values():
        tensor.copy_(torch.rand(tensor.shape))
    return model


def match(folder, model, features, shared=""):
    def probe(inputs):
        code = Preprocessing({"load": lambda table: (inputs(table), table["city"] % 2)}.get, ())
        return InputProbe(deepcopy(model), code, COLUMNS, ())

    probe(earlier).write_trace(folder / "trace")
    start = save({name: tensor for name, tensor in model.state_dict().items() if name.startswith(shared)})
    reply = probe(features).match((folder / "trace").read_bytes(), start, folder / "moved")
    return reply.is_alike, reply.has_moved


@pytest.mark.parametrize("first", [nn.Identity(), nn.BatchNorm1d(5), nn.LayerNorm(5)])
def test_weights_follow_their_columns(tmp_path, first):
    model = network(first)
    table = table_of(COLUMNS, made_up_rows(COLUMNS, (), 50))
    wanted = model(earlier(table))
    assert match(tmp_path, model, rotated) == (True, True)
    model.load_state_dict(load_file(tmp_path / "moved"))
    torch.testing.assert_close(model(rotated(table)), wanted)


def test_the_same_inputs_move_nothing(tmp_path):
    assert match(tmp_path, network(), earlier) == (True, False)


def test_another_scale_and_a_fixed_first_layer_are_reported(tmp_path):
    assert match(tmp_path, network(), lambda table: earlier(table) / 2) == (False, False)
    assert match(tmp_path, network(), rotated, shared="2.") == (False, False)

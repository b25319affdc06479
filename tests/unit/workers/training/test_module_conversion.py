"""A user's module becomes a file for any batch size, or is refused."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from agent.foundation.errors import UsageError
from agent.logic.serving.named.model_names import NOTE, read_names
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.workers.training.export import OnnxModel
from agent.workers.training.module_conversion import convert_module

pytestmark = pytest.mark.slow


class Shop(nn.Module):
    def __init__(self):
        super().__init__()
        self.cities = nn.Embedding(5, 3)
        self.layers = nn.Sequential(nn.BatchNorm1d(3), nn.Dropout(), nn.Linear(3, 2))

    def forward(self, amounts, city):
        scores = self.layers(amounts.mul_(2) + self.cities(city))
        return {"scores": scores, "best": scores.argmax(1)}


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def test_one_row_gives_a_file_for_any_batch_and_leaves_the_module_as_it_was():
    torch.manual_seed(0)
    module = Shop().double()
    module.cities.eval()
    prune.l1_unstructured(module.layers[2], "weight", 1)
    modes = [part.training for part in module.modules()]
    random_state = torch.get_rng_state()
    example = {"city": torch.tensor([4]), "amounts": np.array([[1.2345678, -2, 3]])}
    content, report = convert_module(nn.DataParallel(module), example)

    assert report[0] == "the model takes amounts [-1, 3], city [-1]"
    assert [part.training for part in module.modules()] == modes
    assert module.cities.weight.dtype == torch.float64
    assert module.layers[0].num_batches_tracked == 0
    assert torch.equal(torch.get_rng_state(), random_state)
    assert example["amounts"][0, 1] == -2
    for rows in (1, 2, 300):
        batch = {"amounts": torch.randn(rows, 3).double(), "city": torch.randint(5, (rows,))}
        found = OnnxModel(content).run(batch)
        torch.testing.assert_close(found, module.eval()(**batch), check_dtype=False, atol=1e-5, rtol=1e-5)


class Remembering(nn.Module):
    """It takes its centre from the first batch that it sees."""

    centre = None

    def forward(self, x):
        if self.centre is None:
            self.centre = x[0].clone()
        return x + 1e-9 * self.centre


def test_the_file_has_nothing_of_the_example_even_if_the_module_keeps_it():
    example = torch.tensor([[1.2345678, 8.7654321]])
    content, _ = convert_module(Remembering(), example)
    assert content == convert_module(Remembering(), 2 * example)[0]


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda x: x * 2 if x.shape[0] > 100 else x + 1, "differs"),
        (lambda x: x * 2 if x.shape[0] == 32 else x + 1, "differs"),
        (lambda x: x * 2 if x.shape[0] > 10**8 else x + 1, "100,000,001 rows"),
        (lambda x: x.view(len(x), -1), r"x.shape\[0\]"),
        (lambda x: x if x.sum() > -50 else -x, "cannot be exported"),
        (lambda x: x + torch.rand_like(x), "random numbers"),
        (lambda x: x.view(1, 3), r"fails on x \[7, 3\]"),
    ],
)
def test_a_module_that_would_answer_differently_is_refused(function, reason):
    with pytest.raises(UsageError, match=reason):
        convert_module(Function(function), torch.ones(1, 3))


def test_a_module_that_needs_float64_for_the_example_is_refused():
    with pytest.raises(UsageError, match="sites compute in float32"):
        convert_module(Function(lambda x: x - 1.7e9), torch.tensor([[1.7e9 + 5]], dtype=torch.float64))


@pytest.mark.parametrize(
    ("example", "reason"),
    [
        (None, "needs an example"),
        (torch.ones(1, 3), "missing a required argument: 'city'"),
        ((torch.ones(1, 3),) * 3, "too many"),
        ((torch.ones(2, 3), torch.ones(1)), "first dimension"),
        ((torch.ones(0, 3), torch.ones(0)), "no rows"),
        ((torch.ones(1, 3), "Oslo"), "neither a tensor"),
    ],
)
def test_an_example_that_does_not_fit_is_refused(example, reason):
    with pytest.raises(UsageError, match=reason):
        convert_module(Shop(), example)


class Policy(nn.Module):
    def __init__(self):
        super().__init__()
        self.makes = nn.Embedding(5, 3)

    def forward(self, amounts, cat):
        return torch.cat([amounts, self.makes(cat[:, 0]) + nn.functional.one_hot(cat[:, 1], 3)], 1).sum(1)


@pytest.fixture(scope="module")
def policy():
    amounts = pd.DataFrame({"Age": [30.5], "garage": [True]})
    codes = pd.DataFrame({"make": [4], "cover": [2]})
    return convert_module(Policy(), (amounts, codes))[0]


@pytest.mark.parametrize("codes", [[-1, 0], [5, 0], [0, -1], [0, 3]])
def test_a_code_that_pytorch_refuses_gets_no_answer(policy, codes):
    with pytest.raises(Exception, match="out of data bounds"):
        OnnxModel(policy).run({"amounts": torch.ones(1, 2), "cat": torch.tensor([codes])})


def test_data_frames_as_the_example_name_the_columns(policy):
    names = read_names(read_notes(policy)[NOTE])
    row = RowReader(names).read({"cover": 1, "Age": 40, "make": 3, "garage": False})
    tensors = {name: [term.value(row) for term in terms] for name, terms in names.terms.items()}
    assert tensors == {"amounts": [40, 0], "cat": [3, 1]}

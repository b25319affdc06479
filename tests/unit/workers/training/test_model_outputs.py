"""Models that return more than a tensor: their outputs' names, the default training, and the export."""

from dataclasses import dataclass
from typing import NamedTuple

import onnxruntime
import pytest
import torch
from torch import Tensor, nn

from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.constant_outputs import find_reaction
from agent.workers.training.default_loop import evaluate, train_locally
from agent.workers.training.export import mixes_rows, named_inputs, to_onnx
from agent.workers.training.model_outputs import named_tensors
from tests.unit.workers.recipes_bench import JOB


@dataclass
class Answer:
    hidden: Tensor
    logits: Tensor
    note: str | None = None


class Pair(NamedTuple):
    hidden: Tensor
    logits: Tensor


class Model(nn.Module):
    def __init__(self, wrap) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.wrap = nn.Linear(2, 2), wrap

    def forward(self, x):
        return self.wrap(self.layer(x), x)


@pytest.mark.parametrize(
    ("wrap", "names"),
    [
        (lambda y, x: (y, None, [x, x]), ["output_0", "output_2_0", "output_2_1"]),
        (lambda y, x: {"more": {"x": x}, "logits": y}, ["more_x", "logits"]),
        (lambda y, _: {"scores": y, "rate": 0.5}, ["scores"]),
        (lambda y, x: Answer(x, y), ["hidden", "logits"]),
        (lambda y, x: Pair(x, y), ["hidden", "logits"]),
    ],
)
def test_the_default_training_finds_the_prediction(wrap, names) -> None:
    inputs = torch.randn(60, 2, generator=torch.Generator().manual_seed(1))
    data = inputs, (inputs[:, 0] > 0).long()
    found = []
    for model in (Model(wrap), Model(lambda y, _: y)):
        train_locally(model, data, JOB, 1)
        with torch.no_grad():
            found.append(evaluate(model, data))
    assert found[0] == found[1]
    assert [name for name, _ in named_tensors(Model(wrap)(inputs))] == names


def test_the_default_training_does_not_guess_among_names() -> None:
    data = torch.zeros(4, 2), torch.zeros(4).long()
    with pytest.raises(AttemptFailed, match='returns features, scores; name it "logits"'):
        train_locally(Model(lambda y, x: {"features": x, "scores": y}), data, JOB, 1)


def answers(content: bytes, **inputs: Tensor) -> dict[str, Tensor]:
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])
    found = session.run(None, {name: tensor.numpy() for name, tensor in inputs.items()})
    return {output.name: torch.as_tensor(values) for output, values in zip(session.get_outputs(), found, strict=True)}


@pytest.mark.slow
def test_each_tensor_becomes_an_output_whatever_its_name_and_size() -> None:
    def wrap(y, x):
        return {"x": y * 1e7, "linear": y.sum(), "same": (y, y, x), "is": Answer(y > 0, y.argmax(1))}

    model, x = Model(wrap), torch.randn(5, 2)
    found = answers(to_onnx(model, {"x": x}, "output")[0], x=x)
    assert list(found) == ["x_out", "linear", "same_0", "same_1", "same_2", "is_hidden", "is_logits"]
    torch.testing.assert_close(
        list(found.values()), [tensor for _, tensor in named_tensors(model(x))], rtol=1e-4, atol=1e-5
    )


@pytest.mark.slow
def test_a_model_of_transformers_is_exported_as_it_is() -> None:
    from transformers import BertConfig, BertForSequenceClassification  # noqa: PLC0415 - slow

    config = BertConfig(
        vocab_size=20,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        initializer_range=0.5,
    )
    model = BertForSequenceClassification(config)
    batch = {"attention_mask": torch.ones(3, 6).tril(2).long(), "input_ids": torch.randint(20, (3, 6))}
    example = named_inputs(model, {name: tensor[:1] for name, tensor in batch.items()})
    found = answers(to_onnx(model, example, "output")[0], **batch)
    torch.testing.assert_close(found, dict(model(**batch)), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_small_probabilities_of_a_sigmoid_are_exported() -> None:
    model, x = Model(lambda y, _: (y - 14).sigmoid()), torch.randn(5, 2)
    found = answers(to_onnx(model, {"x": x}, "output")[0], x=x)
    torch.testing.assert_close(found["output"], model(x), rtol=0, atol=2e-7)


def test_a_model_that_computes_across_its_batch_is_found() -> None:
    x = {"x": torch.ones(1, 2)}
    assert mixes_rows(Model(lambda y, _: y - y.mean(0)), x)
    assert mixes_rows(nn.BatchNorm1d(2, track_running_stats=False).eval(), x)
    assert not mixes_rows(nn.BatchNorm1d(2).eval(), x)
    assert not mixes_rows(Model(lambda y, _: (y.softmax(1), y.sum(), y.T)), x)


class Network(nn.Module):
    """Two layers whose weights have been multiplied by ``gain``, between two functions."""

    def __init__(self, gain, before=nn.Identity(), after=nn.Identity()) -> None:  # noqa: B008 - they have no state
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 2))
        self.before, self.after = before, after
        for layer in self.layers[::2]:
            layer.weight.data *= gain

    def forward(self, x):
        return self.after(self.layers(self.before(x)))


@pytest.mark.parametrize(
    ("gain", "steps", "wanted"),
    [
        (0.0, {}, "constant"),
        (0.0, {"after": torch.sigmoid}, "constant"),
        (0.03, {}, "faint"),
        (0.03, {"before": lambda prices: (prices - 3e5) / 1e5}, "faint"),
        (1.0, {}, ""),
        (1.0, {"before": lambda prices: (prices - 3e5) / 1e5}, ""),
        (1.0, {"before": lambda pixels: pixels / 255}, ""),
        (1.0, {"before": lambda nanoseconds: nanoseconds / 1e18}, ""),
        (1.0, {"before": lambda years: (years == 2020).float()}, ""),
        (1.0, {"after": lambda y: (y - 30).sigmoid()}, ""),
        (0.0, {"after": lambda y: (1e4 * y).sigmoid()}, ""),
        (0.0, {"after": lambda y: y.argmax(1)}, ""),
        (0.0, {"before": lambda codes: torch.eye(3)[codes.long(), 0]}, ""),
    ],
)
def test_a_model_that_ignores_its_input_is_told_from_one_that_takes_other_inputs(gain, steps, wanted) -> None:
    assert find_reaction(Network(gain, **steps), {"x": torch.zeros(1, 2)}, lambda: Network(1.0, **steps)) == wanted


def test_the_search_for_a_constant_model_uses_no_value_of_the_example_and_guesses_no_token_ids() -> None:
    row = torch.full((1, 2), torch.nan)
    assert find_reaction(Network(0.0), {"x": row}, lambda: Network(1.0)) == "constant"
    assert not find_reaction(Network(0.0), {"x": torch.ones(1, 2).long()}, lambda: Network(1.0))

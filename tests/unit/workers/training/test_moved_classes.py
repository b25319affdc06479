"""After its classes have moved, a model gives each of them the answers that it had."""

from copy import deepcopy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import one_hot
from torch.utils.data import DataLoader, TensorDataset

from agent.logic.bundles.code_bundle import Classes, CodeBundle
from agent.logic.serving.named.model_names import Column
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.exporter import Exporter
from agent.workers.training.moved_classes import move_classes
from agent.workers.training.naming.row_tables import Sample, made_up_rows, table_of

CLASSES = {"label": ("a", "b", "c"), "city": ("x", "y", "z"), "ill": ("no", "yes")}
COLUMNS = [Column("age", "number"), *(Column(name, "class", classes=names) for name, names in CLASSES.items())]
ROWS = made_up_rows(COLUMNS, (), 2)
CYCLE = [1, 2, 0]


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def network(inputs, outputs, *more):
    """Its hidden layer is as wide as there are classes."""
    return nn.Sequential(nn.Linear(inputs, 3), nn.Tanh(), nn.Linear(3, outputs), *more).eval()


def features(table):
    return torch.column_stack([table["age"], one_hot(table["city"], 3)])


def move(model, moved, *, share=(), will_train=False, **functions):
    """Return a copy of the model for the new numbers."""
    bundle = CodeBundle("", (), classes=tuple(Classes(*pair) for pair in CLASSES.items()), share=share)
    code = SimpleNamespace(function=functions.get)
    exporter = Exporter(deepcopy(model), code, bundle, None, b"", (), lambda _: Sample(COLUMNS, ROWS[:4]), {})
    move_classes(exporter, moved, will_train=will_train)
    return exporter.model


def answers(model, inputs=features, **former):
    """Return the outputs for rows that the move has not seen, numbered as ``former`` says."""
    rows = [row | {name: numbers[row[name]] for name, numbers in former.items()} for row in ROWS[4:]]
    return model(inputs(table_of(COLUMNS, rows)))


@pytest.mark.parametrize("last", [nn.Identity(), nn.Softmax(1), nn.BatchNorm1d(3)])
def test_a_target_and_a_feature_move_together(last):
    old = network(4, 3, last)
    for parameter in last.parameters():
        nn.init.normal_(parameter)
    new = move(old, {"label": CYCLE, "city": [2, 0, 1]}, load=lambda table: (features(table), table["label"]))
    torch.testing.assert_close(answers(new), answers(old, city=[2, 0, 1])[:, CYCLE])


@pytest.mark.parametrize(("last", "total"), [(nn.Identity(), 0), (nn.Sigmoid(), 1)])
def test_a_single_score_is_that_of_the_other_class(last, total):
    old = network(4, 1, last)
    new = move(old, {"ill": [1, 0]}, load=lambda table: (features(table), table["ill"]))
    torch.testing.assert_close(answers(new), total - answers(old))


def test_code_may_have_a_loader_and_metrics_of_its_own():
    def load(table):
        return DataLoader(TensorDataset(features(table), table["label"]), batch_size=2, shuffle=True)

    def evaluate(model, loader):
        return {"right": sum((model(inputs).argmax(1) == labels).sum() for inputs, labels in loader)}

    old = network(4, 3)
    new = move(old, {"label": CYCLE}, load=load, evaluate=evaluate)
    torch.testing.assert_close(answers(new), answers(old)[:, CYCLE])


def test_embeddings_move_with_their_classes():
    def inputs(table):
        return torch.column_stack([table["ill"], table["city"] + 2])

    old = nn.Sequential(nn.Embedding(5, 3), nn.Flatten(), network(6, 3))
    new = move(old, {"city": CYCLE}, load=lambda table: (inputs(table), table["label"]))
    torch.testing.assert_close(answers(new, inputs), answers(old, inputs, city=CYCLE))


def test_a_feature_of_two_classes_may_be_a_number_and_an_unread_column_moves_nothing():
    def inputs(table):
        return torch.column_stack([table["age"], table["ill"]])

    old = network(2, 3)
    new = move(old, {"ill": [1, 0], "city": CYCLE}, load=lambda table: (inputs(table), table["label"]))
    torch.testing.assert_close(answers(new, inputs), answers(old, inputs, ill=[1, 0]))


@pytest.mark.parametrize(("column", "share"), [("city", ()), ("label", ("0.*",))])
def test_weights_that_cannot_move_stay_for_training_and_fail_an_evaluation(column, share, capsys):
    def load(table):
        return torch.column_stack([table["age"], table["city"]]), table["label"]

    old = network(2, 3)
    new = move(old, {column: CYCLE}, share=share, will_train=True, load=load)
    torch.testing.assert_close(new.state_dict(), old.state_dict())
    assert f"has to learn {column!r} again" in capsys.readouterr().out
    with pytest.raises(AttemptFailed, match="list them as its job did"):
        move(old, {column: CYCLE}, share=share, load=load)

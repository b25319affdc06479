"""Programs made from parts: a request gets what the job has evaluated, or the answer has no names."""

import itertools
import random

import pytest
import torch

from agent.foundation.errors import UsageError
from agent.logic.bundles.answer_checks import (
    GENERATED,
    HELD_OUT,
    NAMES,
    OUTPUTS,
    PREDICT,
    SOME_HELD_OUT,
    TENSORS,
    checked_together,
)
from agent.logic.serving.named.model_names import NOTE
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.training.trainer_messages import ExportRequest
from tests.effort import PROVES
from tests.unit.workers.published_bench import Published, write_csv

pytestmark = pytest.mark.slow

KINDS = ["ash", "birch", "cedar"]
CLASSES = {"kind": KINDS, "sex": ["f", "m", "x"]}


def made_rows(count, seed):
    draw = random.Random(seed)
    return [
        {
            "age": 16 if at % 23 == 7 else draw.randint(20, 80),
            "last": round(draw.uniform(100, 900), 1),
            "sex": draw.choice("fmx"),
            "kind": draw.choice(KINDS),
            "sales": round(draw.uniform(100, 900), 1),
        }
        for at in range(count)
    ]


NEW = made_rows(50, 2)


@pytest.fixture
def data(tmp_path):
    return write_csv(tmp_path / "rows.csv", made_rows(120, 1))


INPUTS = {
    "linear": "torch.stack([t['age'] / 50, t['last'] / 500], 1)",
    "code": "torch.stack([t['age'].log(), t['last'] / 500], 1)",
}
ORDERS = {
    "in order": "torch.arange(t.count)",
    "shuffled": "torch.randperm(t.count)",
    "filtered": "(t['age'] < 70).nonzero()[:, 0]",
}
# For each part: the target, what is evaluated for the model m, its inputs x and the columns c, the same in the unit or
# order of the data, and whether names are to be expected.
VALUES = {
    "plain": ("t['sales']", "m(x)[:, 0]", "y", True),
    "scaled": ("(t['sales'] - 500) / 200", "m(x)[:, 0]", "y * 200 + 500", True),
    "scaled back": ("t['sales']", "m(x)[:, 0] * 200 + 500", "y", True),
    "logarithm": ("t['sales'].log()", "m(x)[:, 0]", "y.exp()", False),
    "change": ("t['sales']", "c['last'] + m(x)[:, 0]", "y", False),
    "floor": ("t['sales']", "(m(x)[:, 0] * 200).clamp(min=m(x)[:, 0].new_tensor(150))", "y", False),
    "fitted": ("t['sales']", "m(x)[:, 0] + STATE[0]", "y", False),
    "rare": ("t['sales']", "m(x)[:, 0] * (c['age'] >= 18)", "y", False),
    "twice": ("t['sales']", "(m(x)[:, 0] + m(x.flip(1))[:, 0]) / 2", "y", False),
}
SCORES = {
    "classes": ("t['kind']", "'logits': m(x)", "y.softmax(1)", True),
    "reversed": ("2 - t['kind']", "'logits': m(x)", "y.softmax(1).flip(1)", True),
    "softmax": ("t['kind']", "'probabilities': m(x).softmax(1)", "y", True),
    "temperature": ("t['kind']", "'logits': m(x) / 3", "y.softmax(1)", False),
    "negated": ("t['kind']", "'logits': -m(x)", "y.softmax(1)", False),
    "ruled out": (
        "t['kind']",
        "'logits': m(x) - 30 * (c['age'] < 18)[:, None] * torch.eye(3)[0]",
        "y.softmax(1)",
        False,
    ),
}
PROGRAM = """
STATE = []
def model():
    return nn.Linear(2, {width})
def load(t):
    STATE.append(t['sales'].mean())
    rows = {order}
    return ({inputs})[rows], ({target})[rows], {{'age': t['age'][rows], 'last': t['last'][rows]}}, t['sex'][rows]
def train(m, data):
    pass
def answer(m, x, c):
    return {{{answer}}}
def evaluate(m, data):
    return {{**answer(m, data[0], data[2]), 'targets': data[1]}}
"""
ALL = [*itertools.product([*VALUES, *SCORES], INPUTS, ORDERS)]
SOME = [(part, *rest) for part, rest in zip([*VALUES, *SCORES], itertools.cycle(itertools.product(INPUTS, ORDERS)))]


def program(part, inputs="linear", order="in order"):
    target, answer, _, _ = (VALUES | SCORES)[part]
    answer, width = (f"'values': {answer}", 1) if part in VALUES else (answer, 3)
    return PROGRAM.format(width=width, order=ORDERS[order], inputs=INPUTS[inputs], target=target, answer=answer)


def check_answers(job, part, inputs):
    """Ask about rows that no site has, and compare with plain PyTorch."""
    code, model = job.in_pytorch()
    rows = [{name: row[name] for name in ("age", "last")} for row in NEW if row["age"] < 70]
    table = {name: torch.tensor([float(row[name]) for row in rows]) for name in rows[0]}
    x, answers = eval(INPUTS[inputs], {"torch": torch, "t": table}), job.ask(rows)
    if job.written.answers == OUTPUTS:
        torch.testing.assert_close(torch.tensor(answers), model(x), atol=1e-4, rtol=1e-4)
        return
    (evaluated,) = code["answer"](model, x, table).values()
    wanted = eval((VALUES | SCORES)[part][2], {"y": evaluated})
    found = [
        answer["sales"] if part in VALUES else [answer["probabilities"][name] for name in KINDS] for answer in answers
    ]
    torch.testing.assert_close(torch.tensor(found), wanted, atol=1e-3, rtol=1e-4)


@pytest.mark.parametrize(("part", "inputs", "order"), ALL if PROVES else SOME)
def test_requests_get_what_was_evaluated_or_raw_outputs(tmp_path, data, part, inputs, order) -> None:
    job = Published(tmp_path, program(part, inputs, order), data, CLASSES)
    assert job.publish() == ("", "", SOME_HELD_OUT if order == "filtered" else HELD_OUT)
    if order == "filtered":  # load drops this row
        with pytest.raises(UsageError):
            job.ask([{"age": 75, "last": 500}])
    assert job.written.answers == (NAMES if (VALUES | SCORES)[part][3] else OUTPUTS), job.names
    check_answers(job, part, inputs)


@pytest.mark.parametrize("part", [*VALUES, *SCORES] if PROVES else ["scaled", "fitted", "rare"])
def test_without_data_the_answers_are_checked_on_generated_rows(tmp_path, data, part) -> None:
    job = Published(tmp_path, program(part), data, CLASSES)
    assert job.publish(has_data=False) == ("", "", GENERATED)
    assert job.written.answers == (NAMES if (VALUES | SCORES)[part][3] else OUTPUTS), job.names
    check_answers(job, part, "linear")


def test_an_export_holds_nothing_of_a_row(tmp_path, data) -> None:
    """Also before the sites have refuted it, because they all get the file."""
    notes = set()
    for seed in (1, 2):
        write_csv(data, made_rows(120, seed))
        job = Published(tmp_path, program("fitted"), data, CLASSES)
        job.request(job.trainer(job.data), ExportRequest("model.onnx"), job.parameters)
        notes.add(read_notes(job.file.read_bytes())[NOTE])
    assert len(notes) == 1
    assert "values" in notes.pop()


def test_a_rule_across_rows_that_few_rows_show_leaves_only_tensors(tmp_path, data) -> None:
    inputs = "torch.stack([t['age'] / 50, t['last'] / 500 + (t.count > 20) * (t['age'] > 75)], 1)"
    source = f"def model(): return nn.Linear(2, 3)\ndef load(t): return {inputs}, t['kind']"
    job = Published(tmp_path, source, data, CLASSES)
    assert not job.publish().difference
    assert job.written.answers == TENSORS
    with pytest.raises(UsageError, match=r"takes only tensors.*a site's rows got other outputs"):
        job.ask({"age": 3, "last": 4})


WITH_PREDICT = """
STATE = [0.0]
def model():
    return nn.Linear(2, 1)
def features(t):
    return torch.stack([t['age'] / 50, t['last'] / 500], 1)
def load(t):
    STATE[0] = float(t['sales'].mean()) if t.is_training else STATE[0]
    return features(t), t['sales'][:, None] / 500
def predict(model, inputs):
    return {{'sales': {}}}
"""


@pytest.mark.parametrize(
    ("answer", "logged"),
    [
        ("model(features(inputs))[:, 0] + STATE[0]", "row 1 gets another prediction"),
        ("model(features(inputs))[:, 0] + inputs['last'].mean()", "differently alone than among others"),
        ("model(features(inputs))[:, 0] + torch.rand(()).item()", "differently alone than among others, or each time"),
    ][: None if PROVES else 2],
)
def test_a_predict_that_requests_would_not_get_is_not_published(tmp_path, data, capsys, answer, logged) -> None:
    job = Published(tmp_path, WITH_PREDICT.format(answer), data, CLASSES)
    assert job.publish() == ("other answers to requests than in the evaluation, for held-out rows", "", HELD_OUT)
    assert logged in capsys.readouterr().out


def test_without_data_predict_is_checked_on_generated_rows(tmp_path, data) -> None:
    job = Published(tmp_path, WITH_PREDICT.format("model(features(inputs)).exp()"), data, CLASSES)
    assert (job.publish(has_data=False), job.written.answers) == (("", "", GENERATED), PREDICT)


@pytest.fixture
def gaps(tmp_path):
    rows = [row | {"last": None} if at % 4 == 1 else row for at, row in enumerate(made_rows(120, 1))]
    return write_csv(tmp_path / "gaps.csv", rows)


WITH_GAPS = """
def model():
    return nn.Linear(1, 1)
def load(t):
    rows = t['last'].isfinite()
    return t['last'][rows, None] / 500, t['sales'][rows, None] / 500
"""


@pytest.mark.parametrize(
    ("last", "is_published", "rows"),
    [
        ("t['last'].nan_to_num(t['last'].nanmedian().item())", False, HELD_OUT),
        ("t['last']", True, SOME_HELD_OUT),
        (None, True, SOME_HELD_OUT),
    ],
)
def test_a_refused_row_does_not_count_as_answered(tmp_path, gaps, last, is_published, rows) -> None:
    predict = f"def predict(model, t): return {{'sales': model({last}[:, None] / 500)}}" if last else ""
    verdict = Published(tmp_path, WITH_GAPS + predict, gaps).publish()
    assert (not verdict.difference, verdict.rows) == (is_published, rows)


def test_refused_rows_at_one_site_show_for_the_whole_job() -> None:
    assert checked_together([HELD_OUT, SOME_HELD_OUT, GENERATED, ""]) == (SOME_HELD_OUT, 2)

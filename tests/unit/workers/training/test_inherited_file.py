"""A retrained model has the tensors of the served one. Its numbers are compared with NumPy's."""

import json
from dataclasses import replace

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper

from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.foundation.errors import UsageError
from agent.logic.bundles.answer_checks import HELD_OUT
from agent.logic.serving.inheritance.probing import PATTERNS, Probe
from agent.logic.serving.named.model_names import Column, Entry, ModelNames, Prediction, Term, names_of
from agent.logic.serving.onnx.map_and_sequence_rewriting import with_tensors_only
from agent.workers.runtime.session import ModelSession
from agent.workers.training.export import as_trained
from agent.workers.training.inherited_file import published_parts
from tests.unit.workers.published_bench import PUBLISHING, Published, write_csv

X = np.random.default_rng(1).normal(size=(40, 12)).astype(np.float32)
CLASSES = ("bad", "good")
NAMES = ModelNames(
    (Column("x_10", "number"), Column("x_2", "number")),
    Prediction(0, CLASSES, is_logits=True),
    {"x": (Term("x_10", 2.0, 1.0, missing=5.0), Term("x_2"))},
)
LOGITS = np.stack([2 * X[:, 10] + 1, X[:, 2]], 1)
PROBABILITIES = np.exp(LOGITS) / np.exp(LOGITS).sum(1, keepdims=True)


def linear(weights, last="Identity", labels=(), rows=("n",)):
    ends = zip(("x", "scores"), weights.shape, strict=True)
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["z"]), helper.make_node(last, ["z"], ["scores"])],
        "linear",
        *([helper.make_tensor_value_info(name, TensorProto.FLOAT, [*rows, size])] for name, size in ends),
        [numpy_helper.from_array(weights.astype(np.float32), "w")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=9)
    helper.set_model_props(model, {"labels": json.dumps(labels)} if labels else {})
    return model.SerializeToString()


SERVED, TRAINED = linear(np.eye(12, 2), "Softmax", CLASSES[::-1]), linear(np.eye(2))


def signature(content):
    return ModelSession(content, "m", "1", ()).signature


def run(content, rows=X):
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])
    return session.run(None, {session.get_inputs()[0].name: np.float32(rows)})


def contract_of(served, classes=CLASSES):
    described, answers = signature(served), []
    probe = Probe(described, {"label": classes})
    for pattern in PATTERNS:
        found = [output.tolist() for output in run(served, *probe.request(pattern).values())]
        answers.append({spec.name: found[at] for at, spec in enumerate(described.outputs)} if found[1:] else found[0])
    return probe.contract(answers)


def successor(served, names=NAMES, trained=TRAINED, classes=CLASSES):
    content = b"".join(published_parts(trained, names, contract_of(served, classes)))
    onnx.checker.check_model(content, full_check=True)
    assert signature(content).description() == signature(served).description()
    return content


@pytest.mark.parametrize(
    ("last", "wanted"),
    [
        ("Softmax", PROBABILITIES[:, ::-1]),
        ("Identity", np.log(PROBABILITIES[:, ::-1])),
        ("Sigmoid", PROBABILITIES[:, :1]),
    ],
)
def test_scores_keep_their_meaning_and_order(last, wanted):
    content = successor(linear(np.eye(12, wanted.shape[1]), last, CLASSES[::-1]))
    np.testing.assert_allclose(run(content)[0], wanted, atol=1e-5)
    assert successor(content) == content, "the next job inherits the same"


@pytest.mark.parametrize(("rows", "taken"), [(("n",), slice(None)), ((1,), slice(1)), ((), 0)])
def test_a_number_gets_its_unit_and_a_missing_cell_its_value(rows, taken):
    names = replace(NAMES, prediction=Prediction(0, values=(Term("price", 100, 7),)))
    content, cells = successor(linear(np.eye(12, 1), rows=rows), names, linear(np.eye(2, 1)), ()), X.copy()
    cells[0, [0, 10]] = np.nan
    wanted = 100 * np.nan_to_num(2 * cells[:, 10:11] + 1, nan=5) + 7
    np.testing.assert_allclose(run(content, cells[taken])[0], wanted[taken], atol=1e-3)


def test_a_new_class_comes_last():
    names = replace(NAMES, prediction=Prediction(0, ("new", *CLASSES)))
    (content,) = published_parts(linear(np.eye(2, 3)), names, contract_of(SERVED))
    assert dict(signature(content).notes)["labels"] == '["good","bad","new"]'
    np.testing.assert_allclose(run(content)[0], (LOGITS @ np.eye(2, 3))[:, ::-1], atol=1e-5)


def test_predict_can_say_what_an_output_is():
    content = successor(linear(np.eye(12, 2)), replace(NAMES, prediction=None, entries=(Entry(("scores",)),)))
    np.testing.assert_allclose(run(content)[0], LOGITS, atol=1e-5)


def test_sites_check_the_model_as_it_was_trained():
    content = as_trained(successor(SERVED))
    assert names_of(signature(content)) == NAMES
    np.testing.assert_array_equal(run(content, LOGITS)[0], LOGITS)


@pytest.mark.parametrize(
    ("served", "changes", "told"),
    [
        (linear(np.eye(12, 2), "Softmax"), {}, "metadata `labels`"),
        (linear(np.eye(12, 2), "Sigmoid", CLASSES), {}, "return 'scores' from predict"),
        (linear(np.eye(12, 2), "Softmax", ["good", "ugly"]), {}, "lacks the class 'ugly'"),
        (linear(np.eye(4, 2), "Softmax", CLASSES), {}, "reads column 'x_10'"),
        (linear(np.eye(12, 3)), {"prediction": None, "entries": (Entry(("scores",)),)}, "other shapes"),
        (SERVED, {"terms": {}, "code": "00"}, "only tensor operations"),
    ],
    ids=range(6),
)
def test_what_is_not_certain_is_told_and_not_guessed(served, changes, told):
    contract, names = contract_of(served), replace(NAMES, **changes)
    assert published_parts(TRAINED, names, contract)[0] == TRAINED
    assert told in ReplacedVersion("m:1", signature(served), contract.written()).warnings(names)[0]


def test_tensors_that_are_no_rows_are_not_probed():
    with pytest.raises(UsageError, match="streams adapt"):
        Probe(signature(linear(np.eye(64), rows=(1, 3, 64))), {})


@pytest.mark.slow
@pytest.mark.parametrize("zipmap", [True, False])
@pytest.mark.parametrize("classes", [("good", "bad"), (10, 2)])
def test_a_classifier_of_scikit_learn_is_replaced(classes, zipmap):
    from skl2onnx import to_onnx  # noqa: PLC0415 - slow
    from sklearn.linear_model import LogisticRegression  # noqa: PLC0415

    fitted, listed = LogisticRegression().fit(X, np.where(X[:, 0] > 0, *classes)), tuple(map(str, classes))
    served = with_tensors_only(to_onnx(fitted, X, options={"zipmap": zipmap}).SerializeToString())
    names = replace(NAMES, prediction=Prediction(0, listed, is_logits=True))
    labels, scores = run(successor(served, names, classes=listed))
    assert labels.tolist() == [classes[at] for at in LOGITS.argmax(1)]
    np.testing.assert_allclose(scores, PROBABILITIES[:, [*map(classes.index, fitted.classes_)]], atol=1e-5)


@pytest.mark.slow
def test_a_job_without_predict_passes_its_checks_with_inherited_tensors(tmp_path):
    rows = [{"x_10": row[10], "x_2": row[2], "label": CLASSES[int(row[2] > 0)]} for row in X]
    source = (
        "def model(): return nn.Linear(2, 2)\ndef load(t): return torch.stack([t['x_2'], t['x_10']], 1), t['label']"
    )
    job = replace(PUBLISHING, contract=contract_of(SERVED).written())
    published = Published(tmp_path, source, write_csv(tmp_path / "rows.csv", rows), {"label": CLASSES}, job=job)
    assert published.publish() == ("", "", HELD_OUT)
    wanted = published.in_pytorch()[1](torch.tensor(X[:, [2, 10]])).softmax(1).flip(1)
    np.testing.assert_allclose(run(published.file.read_bytes())[0], wanted, atol=1e-5)

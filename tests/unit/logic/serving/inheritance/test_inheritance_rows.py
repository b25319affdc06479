"""A trained model stands in for a Python function, or the author is told why it cannot."""
# ruff: noqa: ARG001, ARG005 - the arguments of these functions are the inputs of models

import json
from dataclasses import replace

import pytest
from PIL.Image import Image

from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.inheritance.contract import read_contract
from agent.logic.serving.inheritance.probing import PATTERNS, Probe
from agent.logic.serving.inheritance.rows import displaced_keys, inherited_names
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.answers import with_own_keys
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.named.model_names import NOTE, Column, Entry, ModelNames, Prediction, Term, read_names
from agent.logic.serving.named.schemas import answer_schema
from agent.logic.serving.plain_output_conversion import JSON, Converted
from agent.logic.serving.python_function_signature import read_signature

CLASSES = ("ok", "fraud")
BASE = ModelNames(
    (Column("amount", "number"),), terms={"x": (Term("amount"),)}, unused=((Column("label", "number"), 0),)
)
CLASSIFIER = replace(BASE, entries=(Entry(("label",), CLASSES, is_probabilities=True),))
REGRESSION = replace(BASE, prediction=Prediction(0, values=(Term("label"),)))
ROW = {"amount": 3, "shop": 17}


def inherit(answer, names=CLASSIFIER, classes=CLASSES):
    probe = Probe(read_signature(answer, "m", "1").signature, {"label": classes})
    contract = probe.contract([answer(**probe.request(pattern)) for pattern in PATTERNS])
    return inherited_names(read_contract(contract.written()), names)


def signature(names):
    specs = [TensorSpec(name, DATATYPES["FP32"], (-1, 1)) for name in "xy"]
    return Signature("m", "2", (specs[0],), (specs[1],), notes=((NOTE, names.written()),))


def question(names, body):
    return read_question(json.dumps(body).encode(), JSON, signature(names))


def ask(names, body, outputs=([0.25, 0.75],)):
    found = [
        {"name": str(at), "shape": [1, len(row)] if len(row) > 1 else [1], "data": row}
        for at, row in enumerate(outputs)
    ]
    return question(names, body).answer(None, lambda _: Message(json.dumps({"outputs": found}).encode(), None))


@pytest.mark.parametrize(
    ("served", "wanted"),
    [
        ({"class": "ok", "score": 0.9}, {"class": "fraud", "score": 0.75}),
        ({"result": {"verdict": "ok", "confidence": 1}}, {"result": {"verdict": "fraud", "confidence": 0.75}}),
        ({"ok": 0.9, "fraud": 0.1}, {"ok": 0.25, "fraud": 0.75}),
        ("ok", "fraud"),
        ({"verdict": " ok"}, {"verdict": "fraud"}),
        ({" ok": 0.9, " fraud": 0.1}, {"ok": 0.25, "fraud": 0.75}),
    ],
)
def test_a_classifier_answers_with_the_keys_of_the_function(served, wanted):
    names, differences = inherit(lambda amount, shop: served)
    assert (ask(names, ROW), ask(names, [ROW]), differences) == (wanted, [wanted], [])


@pytest.mark.parametrize(("classes", "served", "wanted"), [(("false", "true"), False, True), (("3", "7"), 3, 7)])
def test_a_class_keeps_its_type(classes, served, wanted):
    own = replace(BASE, prediction=Prediction(0, classes))
    names, _ = inherit(lambda amount, shop: {"flag": served}, own, classes)
    assert ask(names, ROW)["flag"] is wanted


@pytest.mark.parametrize(("served", "wanted"), [({"price": 1.5}, {"price": 8.0}), (1.5, 8.0)])
def test_the_only_number_is_the_prediction(served, wanted):
    names, _ = inherit(lambda amount: served, REGRESSION, ())
    assert ask(names, {"amount": 3}, [[8.0]]) == ask(names, 3, [[8.0]]) == wanted


@pytest.mark.parametrize(
    ("key", "served", "names"),
    [
        ("probabilities", [0.9, 0.1], CLASSIFIER),
        ("probabilities", 0.1, CLASSIFIER),
        ("class", {"name": "ok"}, CLASSIFIER),
        ("label", "ok", REGRESSION),
    ],
)
def test_a_key_that_changes_its_type_is_a_difference(key, served, names):
    _, (difference,) = inherit(lambda amount: {key: served}, names)
    assert f"{key!r} has another type" in difference


def test_two_numbers_are_not_guessed():
    assert len(inherit(lambda amount: {"low": 1.0, "high": 2.0}, REGRESSION, ())[1]) == 2


def test_a_risk_is_not_taken_for_a_confidence_and_predict_can_return_it():
    def answer(amount, shop):
        return {"class": CLASSES[amount > 100], "score": 0.9 if amount > 100 else 0.1}

    assert "lack 'score'" in inherit(answer)[1][0]
    names, differences = inherit(answer, replace(BASE, entries=(*CLASSIFIER.entries, Entry(("score",)))))
    assert (ask(names, ROW, [[0.75, 0.25], [0.25]]), differences) == ({"class": "ok", "score": 0.25}, [])


def test_unread_arguments_are_kept_and_others_are_not():
    names, _ = inherit(lambda amount, shop, note="": "ok")
    assert question(names, ROW | {"note": "x"}).unread == [{"shop": 17, "note": "x"}]
    assert question(names, ROW | {"shoe": 1}).unread == [{"shop": 17}]


def test_a_column_that_requests_may_lack_is_a_difference():
    assert "needs column 'amount'" in inherit(lambda shop, amount=0: "ok")[1][0]


def test_a_picture_keeps_its_name_and_a_text_stays_plain():
    def answer(photo: Image) -> str:
        return "ok"

    names, differences = inherit(answer, replace(CLASSIFIER, columns=(Column("image", "image"),), terms={}, code="0"))
    asked = question(names, Probe(read_signature(answer, "m", "1").signature, {}).request([1]))
    assert ([*asked.rows[0]], differences) == (["image"], [])
    assert [asked.accepted(Converted(JSON, b'"ok"'), accept).body for accept in ("*/*", JSON)] == [b"ok", b'"ok"']


def test_older_sites_find_no_columns_in_a_note_with_another_form():
    names, _ = inherit(lambda amount: {"class": "ok", "score": 0.9})
    assert json.loads(names.written()).keys() == {"tensors_only", "inherited"}
    assert read_names(names.written()) == names
    assert read_names(replace(names, template="[1]").written()) is None


def replaced(served):
    probe = Probe(signature(served), {"label": CLASSES})
    contract = probe.contract([ask(served, probe.request(pattern)) for pattern in PATTERNS])
    return ReplacedVersion("m:1", signature(served), contract.written())


def test_the_next_job_inherits_the_same_again():
    for served in CLASSIFIER, inherit(lambda amount, shop: {"class": "ok", "score": 0.9})[0]:
        assert inherited_names(read_contract(replaced(served).contract), CLASSIFIER) == (served, [])
        assert replaced(served).warnings(served) == []


def test_the_author_hears_what_an_earlier_job_did_otherwise():
    columns = (Column("amount", "number", may_be_missing=True),)
    served = replace(BASE, columns=columns, prediction=Prediction(0, CLASSES[::-1]))
    null, order = replaced(served).warnings(CLASSIFIER)
    assert "refuses null for 'amount'" in null
    assert "in their order" in order


def test_the_author_hears_of_a_column_of_words_that_the_job_takes_as_numbers():
    columns = (Column("amount", "class", classes=("low", "high")),)
    served = replace(CLASSIFIER, columns=columns, terms={"x": (Term("amount", by_class=(0, 1)),)})
    version = replace(replaced(CLASSIFIER), signature=signature(served))
    assert "such as 'low', under classes" in version.warnings(CLASSIFIER)[0]


OWN = {"class": "7", "probabilities": {"3": 0.25, "7": 0.75}}


@pytest.mark.parametrize(
    ("served", "wanted", "displaced"),
    [
        ({"label": "3", "score": 0.9}, {"label": "7", "score": 0.75} | OWN, []),
        ({"class": "3", "score": 0.9}, {"score": 0.75} | OWN, []),
        ({"class": 3}, OWN | {"class": 7}, ["class"]),
        ({"3": 0.9, "7": 0.1}, OWN["probabilities"], [*OWN]),
        ("3", "7", [*OWN]),
    ],
)
def test_applications_also_get_the_models_own_keys_where_they_fit(served, wanted, displaced):
    classes = ("3", "7")
    names, _ = inherit(lambda amount: served, replace(BASE, prediction=Prediction(0, classes)), classes)
    assert with_own_keys(names, OWN) == wanted
    assert displaced_keys(names) == displaced
    if not displaced:
        assert {*answer_schema(names)["required"]} == {*wanted}


def test_a_predicted_number_has_both_of_its_names():
    names, _ = inherit(lambda amount: {"price": 1.5}, REGRESSION, ())
    assert with_own_keys(names, {"label": 8.0}) == {"price": 8.0, "label": 8.0}

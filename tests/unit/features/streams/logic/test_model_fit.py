"""Streams that do not fit their models."""

import pytest

from agent.features.streams.logic.device_alarms import AlarmRule
from agent.features.streams.logic.events import AllAnswers
from agent.features.streams.logic.model_fit import ANSWERS_MIN, ModelMismatch, SeenClasses, check_fit
from agent.logic.serving.model_answers import Detection, Result
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.model_names import NOTE, ModelNames, Prediction
from agent.wire.documents.stream import Stream

TRAINED = NOTE, ModelNames(prediction=Prediction(0, ("person", "car"))).written()


def checked(note, **keys):
    return check_fit(Stream("stream", "s", "door", "m", **keys), Signature("m", "2", (), (), notes=(note,)))


@pytest.mark.parametrize("note", [("names", "{0: 'person', 1: 'car'}"), ("box_labels", '["person", "car"]'), TRAINED])
def test_classes_are_compared_with_those_that_the_model_lists(note):
    assert checked(note, classes=("person",)) == ""
    assert checked(note, classes=("person", "cars")) == "m:2 has no class 'cars': it has car, person"
    with pytest.raises(ModelMismatch, match="it has person, car"):
        checked(note, classes=("people",))


@pytest.mark.parametrize("note", [("task", "image-classification"), TRAINED])
def test_a_classifier_gives_no_tracks(note):
    with pytest.raises(ModelMismatch, match="needs boxes"):
        checked(note, events="tracks")


@pytest.mark.parametrize(
    ("wanted", "result", "is_doubtful"),
    [
        ("people", Result((Detection("person", 0.9, (0, 0, 1, 1)),)), True),
        ("people", Result(()), False),
        ("Leaks", Result(label="leak"), True),
        ("abnormal", Result(label="normal"), False),
        ("leak", Result(value=3), True),
    ],
)
def test_a_model_without_a_list_is_judged_by_its_answers(wanted, result, is_doubtful):
    seen = SeenClasses([wanted], 0)
    for _ in range(ANSWERS_MIN):
        seen.add(result)
    assert seen.are_doubtful(1) == is_doubtful
    seen.add(Result(label=wanted))
    assert not seen.are_doubtful(1)


@pytest.mark.parametrize(("label", "setting"), [(" >50K", ">50K"), ("cafe\u0301", "caf\xe9"), (" a", " a")])
def test_classes_may_spell_a_label_as_release_0_5_did(label, setting):
    assert checked((NOTE, ModelNames(prediction=Prediction(0, ("no", label))).written()), classes=(setting,)) == ""
    assert AlarmRule(("no",), (setting,)).is_alarm(label)
    assert AllAnswers(classes=(setting,)).step(Result(label=label, value=label), 0) == AllAnswers().step(
        Result(label=label, value=label), 0
    )

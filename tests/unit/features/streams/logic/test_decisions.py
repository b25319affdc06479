"""``changes`` reports decisions, in the forms in which models give them."""

import pytest

from agent.features.streams.logic.events import event_machine
from agent.logic.serving.model_answers import Result, read_answer


def changes(answers, **options):
    machine = event_machine("changes", **options)
    return [event for answer in answers for event in machine.step(read_answer(answer, may_have_boxes=False), 0)]


@pytest.mark.parametrize(
    "form",
    [
        lambda score: {"anomaly": score > 0.5, "deviation": score},
        lambda score: {"status": "bad" if score > 0.5 else "ok", "z": score},
        lambda score: {"door": "open" if score > 0.5 else "shut", "confidence": score},
        lambda score: {"label": [[round(score)]], "scores": [[score]]},
        lambda score: {"pump": {"ok": 1 - score, "worn": score}},
        lambda score: [[1 - score, score]],
        lambda score: [score > 0.5, score],
    ],
)
def test_only_a_new_decision_is_a_change_and_its_event_keeps_the_score(form):
    events = changes(map(form, (0.1, 0.2, 0.8, 0.9)))
    assert [(event["previous"], event["answer"]) for event in events] == [(None, form(0.1)), (form(0.1), form(0.8))]


@pytest.mark.parametrize("form", [float, lambda value: {"unit": "bar", "value": value}, lambda value: {"score": value}])
def test_a_value_without_a_decision_still_changes(form):
    assert len(changes(map(form, (0.1, 0.1, 0.2)))) == 2


def test_score_min_decides_about_a_bare_score():
    assert [event["answer"] for event in changes((0.1, 0.2, 0.8, 0.9), score_min=0.5)] == [0.1, 0.8]


@pytest.mark.parametrize(("events", "zones"), [("changes", ["left"]), ("all", [None, "left"])])
def test_a_classifier_answers_for_each_zone(events, zones):
    machine = event_machine(events, frames_min=1)
    for label in ("full", "empty"):
        found = machine.step(Result(label="full", zones={"left": Result(label=label)}), 0, (4, 3))
    assert ([event.get("zone") for event in found], found[-1]["class"]) == (zones, "empty")


@pytest.mark.parametrize(("fixed", "key"), [({"state": "run"}, "setpoint"), ({"pump": "a"}, "score")])
def test_a_number_that_is_a_result_of_its_own_changes(fixed, key):
    assert len(changes(fixed | {key: value} for value in (4.5, 4.5, 6.0))) == 2

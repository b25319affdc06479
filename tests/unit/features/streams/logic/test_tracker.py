"""The tracker and the tiny detector on real video."""

import json
from pathlib import Path

import av
import numpy as np
import pytest

from agent.features.streams.logic.events import event_machine
from agent.features.streams.logic.model_requests import frame_request
from agent.logic.serving.model_answers import overlap
from agent.logic.serving.request import parse_request
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import array_of, write_answer
from tests.cameras import vtest

pytestmark = pytest.mark.slow
PEOPLE = Path(__file__).parents[5] / "examples/people"
CROSSINGS = 31
"""Model-labelled, in a picture of the line's column over time: the first 780 frames, rows 72 to 504."""


def results(numbers, rows=np.s_[:]):
    session, slot = ModelSession((PEOPLE / "people.onnx").read_bytes(), "people", "1", ()), memoryview(bytearray(4096))
    with av.open(vtest()) as video:
        for number, frame in enumerate(video.decode(video=0)):
            if number in numbers:
                request = frame_request(session.signature, frame.to_ndarray(format="rgb24")[rows])
                asked = parse_request(body := memoryview(request.body), len(request.header), session.signature)
                outputs = session.run(asked, [array_of(asked.inputs[0], body)], run_options())
                length = write_answer(slot, asked, outputs, model="people", version="1", served_by="")
                yield number, request.result(bytes(slot[: length.body_bytes]), length.json_bytes)


def test_crossings_are_within_a_tenth_of_the_model_labelled_count():
    machine = event_machine("tracks", lines={"path": [[0.625, 0], [0.625, 1]]})
    steps = (machine.step(result, n / 10, (768, 432)) for n, result in results(range(0, 780, 2), np.s_[72:504]))
    assert sum(event["event"] == "crossed" for step in steps for event in step) == pytest.approx(CROSSINGS, rel=0.1)


def test_the_detector_finds_the_teachers_people_in_frames_that_it_has_not_learned():
    labels, right, found, wanted = json.loads((PEOPLE / "labels.json").read_text()), 0, 0, 0
    for number, result in results(labels["held_out"]):
        truth, boxes = labels["frames"][str(number)], result.only(["person"]).detections
        right += sum(any(overlap(box, detection.box) > 0.5 for detection in boxes) for box in truth)
        found, wanted = found + len(boxes), wanted + len(truth)
    assert right >= 0.8 * max(found, wanted) > 0

import json

import pytest

from agent.features.learning.logic.label_exports import read_export
from agent.foundation.errors import UsageError

ID = "s0123456789abcdef"


def studio(*annotations, image=f"/data/upload/3/9f2c11aa-{ID}.png"):
    return json.dumps([{"data": {"image": image}, "annotations": annotations, "predictions": [chosen("bird")]}])


def chosen(*names, **more):
    return {"result": [{"type": "choices", "value": {"choices": names}}], **more}


def cvat(shapes):
    return f'<annotations><image name="a/{ID}.png" width="200" height="100">{shapes}</image></annotations>'


@pytest.mark.parametrize(("rotation", "box"), [(0, [0.5, 0.2, 0.6, 0.6]), (90, [0.3, 0.2, 0.5, 0.4])])
def test_label_studio_turns_a_box_around_its_first_corner(rotation, box):
    value = {"x": 50, "y": 20, "width": 10, "height": 40, "rotation": rotation}
    region = {"id": "r", "original_width": 200, "original_height": 100}
    joined = [{**region, "type": "rectanglelabels", "value": {**value, "rectanglelabels": ["cat"]}}]
    apart = [
        {**region, "type": "rectangle", "value": value},
        {**region, "type": "labels", "value": {"labels": ["cat"]}},
    ]
    for result in (joined, apart):
        assert read_export(studio({"result": result}), "boxes").labels == {ID: [{"label": "cat", "box": box}]}


@pytest.mark.parametrize(
    "shape",
    [
        'box xtl="80" ytl="40" xbr="120" ybr="60"',
        'box xtl="90" ytl="30" xbr="110" ybr="70" rotation="90.00"',
        'polygon points="80,50;100,40;120,60"',
        'ellipse cx="100" cy="50" rx="10" ry="20" rotation="270"',
        'mask left="80" top="40" width="40" height="20"',
    ],
)
def test_shapes_of_cvat_become_the_box_around_them(shape):
    found = read_export(cvat(f'<{shape} label="cat"/><tag label="night"/>'), "boxes")
    assert found.labels == {ID: [{"label": "cat", "box": [0.4, 0.4, 0.6, 0.6]}]}


def test_only_what_a_person_has_submitted_is_a_label():
    assert read_export(studio(chosen("cat", was_cancelled=True)), "class").unlabelled == 1
    assert read_export(studio(chosen("cat"), chosen("dog", ground_truth=True)), "class").labels == {ID: "dog"}
    assert read_export(studio(chosen("cat"), image="holiday.png"), "class").foreign == 1
    assert read_export(studio({"result": []}), "boxes").labels == {ID: []}
    assert read_export(cvat(""), "boxes").labels == {}
    assert read_export(cvat('<tag label="cat"/>'), "class").labels == {ID: "cat"}


def test_a_project_with_only_classes_does_not_call_its_scenes_empty():
    assert read_export(studio(chosen("cat")), "boxes").labels == {}


@pytest.mark.parametrize(
    "text",
    [
        studio(chosen("cat"), chosen("dog")),
        studio(chosen("cat", "dog")),
        studio(chosen("cat"))[:-9],
        json.dumps([{"image": f"{ID}.png", "choice": "cat"}]),
        "<annotations><track/></annotations>",
        '<!DOCTYPE a [<!ENTITY b "c">]><annotations/>',
        "",
    ],
)
def test_an_unclear_export_is_refused(text):
    with pytest.raises(UsageError):
        read_export(text, "class")

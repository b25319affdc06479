"""Exports of Label Studio and CVAT, up to the labels that a site stores. The first byte chooses the task."""

import json
import zipfile

from agent.features.learning.cli.label_exchange import CVAT_FILE, _text
from agent.features.learning.logic.label_exports import read_export
from agent.features.learning.logic.labels import checked_label
from agent.foundation.errors import UsageError
from tests.fuzz.mutations import mutate_in_place, mutate_text
from tests.fuzz.samples import zipped

REFUSALS = (UsageError,)
TASKS = ("boxes", "class", "value")
SAMPLE = "s0123456789abcdef.jpg"
CVAT = f"""<annotations><image name="{SAMPLE}" width="1" height="1"><tag label="cat"/>
<box label="cat" xtl="1" ytl="2" xbr="30" ybr="40" rotation="10"/>
<polygon label="cat" points="1,2;30,4;5,60"/>
<ellipse label="cat" cx="20" cy="20" rx="5" ry="9"/>
<mask label="cat" left="1" top="2" width="30" height="40"/>
</image></annotations>""".encode()
SHAPES = {
    "rectanglelabels": {"x": 1, "y": 2, "width": 300, "height": 400, "rotation": 10},
    "ellipselabels": {"x": 20, "y": 20, "radiusX": 500, "radiusY": 900},
    "polygonlabels": {"points": [[1, 2], [300, 4], [5, 600]]},
}


def seeds():
    yield from (b"\0" + CVAT, b"\1" + CVAT)
    for compression in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        yield b"\0" + zipped({CVAT_FILE: CVAT}, compression)
    yield from (b"\0" + label_studio(kind, value | {kind: ["cat"]}) for kind, value in SHAPES.items())
    yield b"\1" + label_studio("choices", {"choices": ["cat"], "taxonomy": [["animal", "cat"]]})
    yield b"\2" + label_studio("number", {"number": 1.5})


def label_studio(kind, value):
    result = [{"id": "a", "type": kind, "value": value, "original_width": 64, "original_height": 48}]
    return json.dumps([{"data": {"image": SAMPLE}, "annotations": [{"ground_truth": True, "result": result}]}]).encode()


def mutate(data, random):
    return (mutate_in_place if data[1:3] == b"PK" else mutate_text)(data, random)


def run(data, folder):
    task, path = TASKS[sum(data[:1]) % len(TASKS)], folder / "export"
    path.unlink(missing_ok=True)
    path.write_bytes(data[1:])
    for label in read_export(_text(path), task).labels.values():
        checked_label(label, task, *(((), None) if task == "value" else (("cat", "7"), (64, 48))))

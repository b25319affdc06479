"""A model worker answers pictures for the files of Ultralytics."""

import base64
import io
import json
import os
import subprocess
import sys
from contextlib import contextmanager

import av
import cv2
import numpy as np
import onnx
import pytest
from PIL import Image

from agent.logic.serving.batch_selection import BatchSettings, BatchSizes
from agent.workers.onnx.scheduler import Runner, ScheduledModel
from agent.workers.onnx.ultralytics_images import resized
from agent.workers.runtime.session import ModelSession
from tests.cameras import cached, clip
from tests.ultralytics_files import PEOPLE, people_as_yolo
from tests.unit.workers.fake_gateway import FakeGateway

pytestmark = pytest.mark.slow
PEER = ("ultralytics==8.4.190", "torchvision==0.29.1")


@contextmanager
def served(model):
    runner = Runner(1)
    runner.models[b"12345678"] = ScheduledModel(ModelSession(model, "yolo", "1", ()), "here", BatchSizes(8))
    with FakeGateway(1, 8 << 20) as gateway:
        runner.attach(gateway.link.doorbell, gateway.link.slots)

        def ask(file, **more):
            given = {"image": base64.b64encode(file).decode(), **more}
            inputs = [{"name": name, "datatype": "BYTES", "shape": [1], "data": [data]} for name, data in given.items()]
            gateway.send(json.dumps({"inputs": inputs}).encode())
            return gateway.text_answer()[:2]

        yield ask


def file_of(image):
    image.save(file := io.BytesIO(), "BMP")
    return file.getvalue()


@pytest.mark.parametrize(("is_end_to_end", "scale"), [(False, 1), (False, 2), (True, 2)])
def test_each_person_is_found_once_in_the_pictures_own_pixels(is_end_to_end, scale):
    with av.open(clip()) as video:
        image = next(video.decode(video=0)).to_image()
    plain = ModelSession(PEOPLE.read_bytes(), "people", "1", ())
    ((rows,),) = plain.run_plain({"image": np.asarray(image).transpose(2, 0, 1)[None]})
    with served(people_as_yolo(is_end_to_end=is_end_to_end)) as ask:
        _, found = ask(file_of(image.resize((640 * scale, 360 * scale), Image.Resampling.NEAREST)))
    assert {detection["label"] for detection in found} == {"person"}
    assert np.array([[*detection["box"].values()] for detection in found]) == pytest.approx(
        rows[rows[:, 4] > 0.25, :4] * scale, abs=0.6
    )


def test_pictures_run_together_on_a_gpu_and_each_gets_its_own_answer():
    model = onnx.parser.parse_model("""<ir_version: 8, opset_import: ["" : 17]>
        g (float[N,3,32,32] images) => (float[N,3] y) { y = ReduceMean<axes = [2, 3], keepdims = 0>(images) }""")
    colours = {0: "red", 1: "green", 2: "blue"}
    onnx.helper.set_model_props(model, {"task": "classify", "stride": "1", "imgsz": "[32, 32]", "names": str(colours)})
    runner = Runner(2, has_gpu=True, batching=BatchSettings(delay_s=20))
    session = ModelSession(model.SerializeToString(), "yolo", "1", ())
    runner.models[b"12345678"] = ScheduledModel(session, "here", BatchSizes(2), is_on_gpu=True)
    with FakeGateway(2) as gateway:
        runner.attach(gateway.link.doorbell, gateway.link.slots)
        for slot in range(2):
            file = base64.b64encode(file_of(Image.new("RGB", (40, 50 + slot), colours[slot]))).decode()
            given = {"name": "image", "datatype": "BYTES", "shape": [1], "data": [file]}
            gateway.send(json.dumps({"inputs": [given]}).encode(), slot=slot)
        for ring, answer in (gateway.answer(), gateway.answer()):
            assert (ring.ran.together, json.loads(answer["outputs"][0]["data"][0])[0]["label"]) == (
                2,
                colours[ring.slot],
            )


def test_wrong_requests_are_refused_and_odd_pictures_are_answered():
    file = file_of(Image.new("RGB", (3000, 1)))
    with served(people_as_yolo()) as ask:
        assert [ask(content)[0] for content in (b"", file[:-500], b"P6\n60000 60000\n255\n")] == [400] * 3
        assert [ask(file, threshold=threshold)[0] for threshold in ("2", "NaN", "high", "[]")] == [400] * 4
        assert ask(file, threshold="1") == (200, [])


@pytest.mark.parametrize(
    ("notes", "why"),
    [
        ({"task": "obb"}, "'obb'"),
        ({"head": "RTDETRDecoder"}, "RT-DETR"),
        ({"imgsz": "[0, 0]"}, "imgsz"),
        ({"names": "{0: 'a'}"}, "does not fit"),
        ({"names": "{[]: 1}"}, "names"),
    ],
)
def test_files_whose_output_would_be_misread_take_no_pictures(notes, why):
    with served(people_as_yolo(**notes)) as ask:
        status, answer = ask(file_of(Image.new("RGB", (8, 8))))
    assert (status, why in answer["error"]) == (400, True)


@pytest.mark.parametrize("size", [(64, 48), (37, 91), (300, 200)])
def test_pictures_are_resized_as_by_opencv(size):
    pixels = np.random.default_rng(0).integers(0, 256, (96, 128, 3), np.uint8)
    assert np.abs(resized(pixels, *size).astype(int) - cv2.resize(pixels, size)).max() <= 1


def export_with_peer(folder):
    packages = folder.with_name("packages")
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--target", packages, *PEER], check=True
    )
    folder.mkdir()
    environment = os.environ | {"PYTHONPATH": f"{PEOPLE.parents[2]}:{packages}"}
    subprocess.run([sys.executable, "-m", "tests.ultralytics_peer"], cwd=folder, env=environment, check=True)


@pytest.mark.prove
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "name", ["detect", "end-to-end", "dynamic", "oblong", "v8", "nms", "pose", "segment", "classify"]
)
def test_real_exports_answer_as_in_the_package_of_ultralytics(name):
    folder = cached(PEER[0], export_with_peer)
    answers = json.loads((folder / f"{name}.json").read_text())
    assert any(answers.values())
    with served((folder / f"{name}.onnx").read_bytes()) as ask:
        for picture, wanted in answers.items():
            _, found = ask((folder / picture).read_bytes(), threshold="0" if name == "classify" else "0.05")
            assert len(found) == len(wanted), picture
            for ours, theirs in zip(found, wanted, strict=True):
                assert (ours["label"], ours["score"]) == (
                    theirs["name"],
                    pytest.approx(theirs["confidence"], abs=0.002),
                )
                assert [*ours.get("box", {}).values()] == pytest.approx([*theirs.get("box", {}).values()], abs=0.6)

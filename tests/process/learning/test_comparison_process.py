"""A detector that another model calls is compared on real video, beside a site of the previous release."""

import onnx
import pytest
from daemon_cluster import that_met, wait_for
from released_sites import released_program
from streams.stream_sites import PEOPLE, apply_stream, push_code, table

from tests.cameras import clip

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(1200)]

CALLER = """
import numpy as np
from PIL.Image import Image

def answer(image: Image, models) -> dict:
    pixels = np.ascontiguousarray(np.asarray(image).transpose(2, 0, 1)[None])
    boxes = models.detector(image=pixels)["boxes"][0].tolist()
    return {"boxes": [{"label": "person", "score": one[4], "box": one[:4]} for one in boxes]}
"""


def settings(site):
    if site.name == "old":
        site.program = released_program(site.folder / "released", "e815cd27")
        return
    site.configure(
        table("serving.code", allowed="signers", processes=1)
        + table("sources.door", url=clip(frames=700))
        + table("datasets.door", collect="caller", teacher="teacher", samples_per_day=20_000)
    )


def blinded(path):
    """Write the detector with all its boxes and scores set to 0."""
    model = onnx.load(PEOPLE)
    next(node for node in model.graph.node if "boxes" in node.output).output[0] = "seen"
    model.graph.node.append(onnx.helper.make_node("Sub", ["seen", "seen"], ["boxes"]))
    onnx.save(model, path)
    return path


def detectors(site):
    return {
        model["version"]: model["state"] for model in site.get("/1/status")["models"] if model["name"] == "detector"
    }


def test_a_called_model_is_replaced_only_by_a_better_one_and_an_older_site_keeps_its_own():
    with that_met({"new": "DE", "old": "DE"}, settings) as (new, old):
        blind = blinded(new.folder / "blind.onnx")
        new.cli("model", "push", str(PEOPLE), "--name", "teacher", "--sites", "new")
        new.cli("model", "push", str(blind), "--name", "detector", "--everywhere")
        push_code(new, "caller", CALLER, "--sites", "new", "--no-check")
        rollout = table("deployment.detector.rollout", better_on="door", observe_s=1, waves=[100])
        new.cli("apply", "-", "--yes", text=table("deployment.detector", version="1") + rollout)
        apply_stream(new, "visitors", source="door", model="caller", fps=2)
        for version, file, stage in (("2", PEOPLE, "ended"), ("3", blind, "declined")):
            new.cli("model", "push", str(file), "--name", "detector", "--version", version)
            wait_for(lambda at=stage: new.get("/1/rollouts")["rollouts"][0]["here"]["stage"] == at, 400, stage, [new])
        new.crash()
        new.start().wait_ready(120)
        loaded = {"2": "ready", "1": "candidate"}
        wait_for(lambda: detectors(new) == loaded, 60, "its own version serves, and it looks back", [new])
        assert old.get("/1/rollouts")["rollouts"][0]["version"] == "3"
        assert detectors(old) == {"1": "ready"}
        (row,) = wait_for(lambda: new.json("learning", "status", "detector")["datasets"], 60, "the worker", [new])
        compared = [(found["version"], found["served"], found["verdict"]) for found in row["comparisons"]]
        assert compared == [("3", "2", "not better"), ("2", "1", "better"), ("1", "2", "comparing")]

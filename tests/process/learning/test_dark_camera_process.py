"""Night falls at one of three cameras, and examples/retraining mends the detector there without a further command.

To save CPU time, the teacher is the detector itself behind a gain control. The judge is independent of both: the boxes
that DETR has given to frames which no camera here shows.
"""

import base64
import io
import itertools
import json
import shutil

import av
import numpy as np
import onnx
import pytest
from daemon_cluster import ROOT, Daemon, scratch, wait_for
from mesh_network import NEEDS_NAMESPACES, network
from namespace_client import Ask
from PIL import Image
from streams.stream_sites import PEOPLE, apply_stream, table, wait_for_row
from wire_cluster import COUNTRIES, captured

from agent.logic.serving.model_answers import overlap, read_answer
from tests.cameras import cached, vtest

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(2400), *NEEDS_NAMESPACES]

LIGHT = {"berlin": 0.3, "paris": 1.0, "madrid": 1.0}
DUSK, SHOWN = 6, 560
"""The frame from which a camera has its ``LIGHT``, and the first of vtest.avi that it does not show."""
LABELS = {
    int(number): np.array(boxes) * ([640 / 768, 360 / 576] * 2)
    for number, boxes in json.loads((PEOPLE.parent / "labels.json").read_text())["frames"].items()
}


def frames():
    with av.open(vtest()) as source:
        yield from (frame.to_ndarray(format="rgb24", width=640, height=360) for frame in source.decode(video=0))


def video(light):
    """Return a quarter of an hour. Sites ignore frames that they know, so the camera pans with each pass."""

    def encode(path):
        with av.open(path, "w") as out:
            stream = out.add_stream("h264", 2, {"preset": "ultrafast", "g": "10", "crf": "21"}, width=640, height=360)
            shown = [*itertools.islice(frames(), 0, SHOWN, 5)]
            for number, (pan, pixels) in enumerate(itertools.product(range(16), shown)):
                lit = np.roll(pixels, 6 * pan, 1) * np.float32(light if number >= DUSK else 1)
                out.mux(stream.encode(av.VideoFrame.from_ndarray(lit.astype(np.uint8))))
            out.mux(stream.encode())

    return cached(f"dusk-{light}-{DUSK}-{SHOWN}.mp4", encode)


def write_teacher(path, brightness):
    model = onnx.load(PEOPLE)
    (cast,) = (graph_node for graph_node in model.graph.node if "image" in graph_node.input)
    cast.input[0], node = "lit", onnx.helper.make_node
    gain = [
        node("Cast", ["image"], ["seen"], to=onnx.TensorProto.FLOAT),
        node("ReduceMean", ["seen"], ["mean"]),
        node("Constant", [], ["usual"], value_float=brightness),
        node("Div", ["usual", "mean"], ["gain"]),
        node("Mul", ["seen", "gain"], ["lit"]),
    ]
    for graph_node in reversed(gain):
        model.graph.node.insert(0, graph_node)
    onnx.save(model, path)
    return path


def write_wrong_labels(folder, labelled):
    """Write frames whose boxes are upside down, as YOLO has them."""
    for part in ("images", "labels"):
        (folder / part).mkdir(parents=True)
    (folder / "classes.txt").write_text("person\n")
    for number in [index for index in labelled if index < SHOWN][::3]:
        Image.fromarray(labelled[number]).save(folder / f"images/{number}.jpg")
        rows = (
            f"0 {(a + c) / 2} {1 - (b + d) / 2} {c - a} {d - b}\n" for a, b, c, d in LABELS[number] / ([640, 360] * 2)
        )
        (folder / f"labels/{number}.txt").write_text("".join(rows))


@pytest.fixture(scope="module")
def labelled():
    return {number: pixels for number, pixels in enumerate(frames()) if number in LABELS}


@pytest.fixture(scope="module")
def wire(labelled):
    with scratch() as folder, network(len(LIGHT)) as net:
        write_wrong_labels(folder / "wrong", labelled)
        shared = (
            table("discovery", mdns=False, seeds=[f"{net.host(at)}:7411" for at in range(len(LIGHT))])
            + table("serving.code", processes=1)
            + table("datasets.door", collect="people", teacher="teacher", samples_per_day=50_000, code="approved")
        )
        sites = {}
        for at, (name, light) in enumerate(LIGHT.items()):
            own = table("sources.door", url=video(light))
            own += table("datasets.wrong", path=folder / "wrong", code="approved") if name == "paris" else ""
            sites[name] = Daemon(folder, name, shared + own, host=net.host(at), within=net.within(at))
        for example in ("people", "retraining"):
            shutil.copytree(ROOT / "examples" / example, folder / example)
        with captured(folder, net, sites) as found:
            yield found


def submit(wire, changes):
    text = (ROOT / "examples/retraining/job.toml").read_text()
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    (path := wire.folder / "retraining/job.toml").write_text(text)
    return wire.sites["berlin"].json("job", "submit", str(path))


def served(site):
    (version,) = (model["version"] for model in site.get("/1/models", model="people")["models"] if model["deployed"])
    return version


def comparison(site, version):
    (row,) = site.get("/1/own-learning")["datasets"]
    return next((comparison for comparison in row["comparisons"] if comparison["version"] == version), {})


def wait_for_stage(wire, name, version, *stages):
    def is_there():
        site = wire.sites[name]
        found = [(rollout["version"], rollout["here"]["stage"]) for rollout in site.get("/1/rollouts")["rollouts"]]
        assert found in [[(version, stage)] for stage in stages], str(
            (found, site.get("/1/jobs"), site.get("/1/own-learning"))
        )
        return True

    wait_for(is_there, 400, f"{name} decides on {version}", [*wire.sites.values()])


def judge(wire, name, labelled):
    """Return the missed and the false boxes of the site's default version, as shares of all people."""
    numbers, asks = [index for index in labelled if index >= SHOWN], []
    is_pushed = served(wire.sites[name]) == "1"  # it takes tensors, and the job's versions take pictures
    here = {"Atoll-Residency": COUNTRIES[name]}  # unlike a stream's frames, an application's may be forwarded
    for number in numbers:
        pixels = (labelled[number] * LIGHT[name]).astype(np.uint8)
        if is_pushed:
            tensor = {"name": "image", "datatype": "UINT8", "shape": [1, 3, 360, 640]}
            head = json.dumps({"inputs": [tensor | {"parameters": {"binary_data_size": pixels.size}}]}).encode()
            headers = here | {"Inference-Header-Content-Length": str(len(head))}
            asks.append(Ask("/v2/models/people/infer", headers, head + pixels.transpose(2, 0, 1).tobytes()))
        else:
            Image.fromarray(pixels).save(file := io.BytesIO(), "bmp")
            asks.append(Ask("/v2/models/people/ask", here | {"Content-Type": "image/bmp"}, file.getvalue()))
    people = found = right = 0
    for number, told in zip(numbers, wire.ask(name, *asks), strict=True):
        assert (told.status, told.by) == (200, name), told.body
        answer = json.loads(told.body)
        if is_pushed:
            answer = {"boxes": np.reshape(answer["outputs"][0]["data"], (-1, 5)).tolist()}
        boxes = [detection.box for detection in read_answer(answer).only().detections]
        people, found = people + len(LABELS[number]), found + len(boxes)
        for person in LABELS[number]:
            if matches := [box for box in boxes if overlap(person, box) >= 0.5]:
                boxes.remove(matches[0])
                right += 1
    print(f"{name}, version {served(wire.sites[name])}: {right} of {people} people in {found} boxes")  # noqa: T201
    return 1 - right / people, (found - right) / people


def test_the_dark_site_takes_the_new_version_and_finds_people_and_the_others_are_no_worse(wire, labelled):
    berlin = wire.sites["berlin"]
    berlin.cli("model", "push", str(PEOPLE), "--name", "people", "--everywhere")
    for site in wire.sites.values():
        wait_for(lambda site=site: site.model("people", "1")["state"] == "ready", 120, "the detector", [site])
    before = {name: judge(wire, name, labelled) for name in LIGHT}
    assert before["berlin"][0] > 0.95
    for site in wire.sites.values():  # the judge's frames must not be trained on
        site.cli("dataset", "forget", "door", "--all")
    teacher = write_teacher(wire.folder / "teacher.onnx", float(labelled[0].mean()))
    berlin.cli("model", "push", str(teacher), "--name", "teacher", "--everywhere")
    rollout = table("deployment.people.rollout", better_on="door", observe_s=1)
    berlin.cli("apply", "-", "--yes", text=table("deployment.people", version="1") + rollout)
    job = submit(wire, {"labels_new = 200": "labels_new = 60"})
    for site in wire.sites.values():
        wait_for(lambda site=site: site.cli("code", "show", job["code"], ok=False).stdout, 120, "the code")
        site.cli("code", "approve", job["code"])
    apply_stream(berlin, "visitors", source="door", model="people", fps=1)

    version = f"{job['id']}.1"
    wait_for_stage(wire, "berlin", version, "ended")
    for name in LIGHT:
        wait_for_stage(wire, name, version, "ended", "declined", "comparing")
        print(name, comparison(wire.sites[name], version))  # noqa: T201
    assert served(berlin) == version
    assert comparison(berlin, version)["wins"] >= 7
    wait_for_row(berlin, "visitors", "door", lambda row: (row["version"], row["state"]) == (version, "running"))
    missed, false = judge(wire, "berlin", labelled)
    assert missed < 0.5
    assert false < 0.25
    for name in ("paris", "madrid"):
        assert sum(judge(wire, name, labelled)) <= sum(before[name])


def test_a_version_that_was_trained_on_wrong_labels_serves_nowhere(wire):
    before = [*map(served, wire.sites.values())]
    job = submit(wire, {'"door"': '"wrong"\nsites_min = 1', "repeat =": "# repeat ="})["id"]
    for name, site in wire.sites.items():
        wait_for_stage(wire, name, job, "declined")
        found = wait_for(lambda site=site: comparison(site, job))
        assert found["losses"] > found["wins"]
        assert f"people:{job}: this site is trying" not in site.log()
    assert [*map(served, wire.sites.values())] == before


def test_no_frame_is_in_the_decrypted_traffic(wire):
    wire.end()
    marks = {b"\x89PNG\r\n", b"JFIF\0", b"P6\n640 360", b"BM6\x8c\n\0"}
    for name, site in wire.sites.items():
        kept = sorted((site.state_dir / "samples/door/labelled").rglob("*.png"))
        assert len(kept) >= 10
        for file in kept:
            with Image.open(file) as image:
                row = np.asarray(image)[180]
            marks |= {file.read_bytes()[3000:3048], row[200:264].tobytes(), row[200:392, 0].tobytes()}
        marks.add(video(LIGHT[name]).read_bytes()[30_000:30_048])
    marks |= {base64.b64encode(mark) for mark in marks}
    for name, clear in wire.clear.items():
        traffic = b"".join(clear.texts)
        print(f"{name}: {len(traffic)} bytes, {len(marks)} marks")  # noqa: T201
        assert clear.closed == []
        assert PEOPLE.read_bytes()[50_000:50_048] in traffic, "what did cross is found"
        assert [mark for mark in marks if mark in traffic] == []

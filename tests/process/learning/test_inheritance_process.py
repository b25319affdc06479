"""Trees replace an ONNX model and a Python model. The jobs come from Paris, and only Berlin serves the models."""

import json
import urllib.request

import numpy as np
import pytest
from daemon_cluster import that_met, wait_for
from streams.stream_sites import push_code, table

from tests.unit.workers.published_bench import write_csv
from tests.unit.workers.training.test_inherited_file import SERVED

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

FUNCTION = "def answer(x_2: float, x_10: float, shop: str, is_new: bool) -> str:\n    return 'good'\n"
RATING = "def answer(x_2: float, x_10: float) -> dict:\n    return {'label': 'good', 'score': 0.9}\n"
ROLLOUT = '[deployment.{0}]\nversion = "1"\nsites = ["berlin"]\n[deployment.{0}.rollout]\nbetter_on = "{0}"\n'
JOB = """
name = "{0}"
recipe = "trees"
dataset = "{0}"
publish = "{0}"
rounds = 6
classes = {{ label = {1} }}
[trees]
target = "label"
features = ["x_10", "x_2"]
"""


def settings(site):
    collecting = table("datasets.next", collect="function-next", classes=["good", "bad"])
    collecting += table("datasets.function", collect="function", classes=["good", "bad"])
    collecting += table("datasets.rating", collect="rating", classes=["good", "bad"])
    site.configure(table("serving.code", allowed="signers", processes=1) + collecting)


@pytest.fixture(scope="module")
def sites():
    with that_met({"berlin": "DE", "paris": "FR"}, settings) as (berlin, paris):
        (model := berlin.folder / "first.onnx").write_bytes(SERVED)
        berlin.cli("model", "push", str(model), "--name", "tensors", "--version", "1")
        push_code(berlin, "function", FUNCTION, "--version", "1", "--no-check")
        (path := berlin.folder / "fleet.toml").write_text(ROLLOUT.format("tensors") + ROLLOUT.format("function"))
        berlin.cli("apply", str(path))
        wait_for(lambda: paris.cli("get").stdout.count('better_on = "') >= 2, what="Paris knows the rollouts")
        yield berlin, paris


def job_file(site, model, classes=("bad", "good"), keys=""):
    (path := site.folder / "job.toml").write_text(keys + JOB.format(model, json.dumps(classes)))
    return str(path)


def retrain(berlin, paris, model, keys=""):
    """Serve the result of a trial as ``MODEL-next``, and return what the trial has printed."""
    cells = np.random.default_rng(1).normal(size=(400, 2)).round(3)
    rows = [{"x_10": other, "x_2": size, "label": "bad" if size > 0 else "good"} for other, size in cells]
    data, out = write_csv(paris.folder / "rows.csv", rows), paris.folder / model
    done = paris.cli(
        "job", "try", job_file(paris, model, keys=keys), "--data", str(data), "--out", str(out), timeout_s=600
    )
    berlin.cli("model", "push", str(out / "model.onnx"), "--name", f"{model}-next")
    return done.stdout + done.stderr


def post(site, path, body):
    url = f"http://{site.http}/v2/models/{path}"
    with wait_for(lambda: urllib.request.urlopen(url, json.dumps(body).encode())) as response:
        return response.read(), response.headers


def test_infer_takes_and_gives_the_same_tensors(sites):
    assert "takes the requests of tensors:1" in retrain(*sites, "tensors")
    rows = np.outer([-2, 2], np.eye(12)[2] - np.eye(12)[10]).tolist()
    request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2, 12], "data": rows}]}
    (output,) = json.loads(post(sites[0], "tensors-next/infer", request)[0])["outputs"]
    assert (output["name"], output["datatype"], output["shape"]) == ("scores", "FP32", [2, 2])
    assert np.round(output["data"]).tolist() == [1, 0, 0, 1]


def test_ask_takes_all_arguments_and_they_are_still_collected(sites):
    printed = retrain(*sites, "function")
    assert "it ignores columns 'shop', 'is_new'" in printed
    assert "will not take the requests of function:1 over infer or gRPC" in printed
    assert "no room for the model's own 'class', 'probabilities'" in printed
    berlin, row = sites[0], {"x_2": 2, "x_10": 0, "shop": "harbour", "is_new": True}
    answer, headers = post(berlin, "function-next/ask", row)
    assert (answer, headers["Content-Type"]) == (b"bad", post(berlin, "function/ask", row)[1]["Content-Type"])
    post(berlin, "function-next/feedback", {"id": headers["Atoll-Request-Id"], "label": "bad"})
    (sample,) = berlin.get("/1/samples/next", labeller="application")["samples"]
    assert sample["cells"] == row


def test_an_application_on_infer_keeps_the_python_model_and_the_site_says_why(sites):
    berlin, paris = sites
    submitted = berlin.cli("job", "submit", job_file(berlin, "function"), timeout_s=600)
    assert "over infer or gRPC" in submitted.stderr
    if not (model := paris.folder / "function" / "model.onnx").exists():
        retrain(berlin, paris, "function")
    berlin.cli("model", "push", str(model), "--name", "function", "--version", "2")
    cells = {"x_2": "2", "x_10": "0", "shop": "harbour", "is_new": "true"}
    inputs = [{"name": name, "datatype": "BYTES", "shape": [1], "data": [cell]} for name, cell in cells.items()]

    def is_declined():
        answer = json.loads(post(berlin, "function/infer", {"inputs": inputs})[0])
        assert (answer["model_version"], answer["outputs"][0]["data"]) == ("1", ["good"])
        return "refuses a request that the served version answers" in berlin.cli("rollout", "status").stdout

    wait_for(is_declined, 120, "Berlin declines version 2", sites)


def test_an_answer_has_the_keys_of_both_forms_unless_the_job_inherits_nothing(sites):
    berlin = sites[0]
    push_code(berlin, "rating", RATING, "--version", "1", "--no-check")
    row = {"x_2": 2, "x_10": 0}
    assert "no room" not in retrain(berlin, berlin, "rating")
    both = json.loads(post(berlin, "rating-next/ask", row)[0])
    own = {"class": "bad", "probabilities": both["probabilities"]}
    served = {"label": "bad", "score": own["probabilities"]["bad"]}
    assert both == served | own
    assert json.loads(post(berlin, "rating-next/ask", [row])[0]) == [both]
    assert json.loads(post(berlin, "rating-next/ask", {"table": {"x_2": [2], "x_10": [0]}})[0]) == [served]
    retrain(berlin, berlin, "rating", "inherit = false")
    assert json.loads(post(berlin, "rating-next/versions/2/ask", row)[0]).keys() == own.keys()


def test_submit_says_what_will_differ(sites):
    done = sites[0].cli("job", "submit", job_file(sites[0], "tensors", ["bad", "fine"]), timeout_s=600)
    assert "will differ from tensors:1" in done.stderr
    assert "lacks the class 'good'" in done.stderr

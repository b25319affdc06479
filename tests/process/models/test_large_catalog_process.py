"""A catalog of thousands of documents and a site with hundreds of models, as a large fleet has them."""

import contextlib
import http.client
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from daemon_cluster import Daemon, that_met, wait_for
from onnx import TensorProto, helper
from serving_site import save_model

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

SERVED, UNUSED = 300, 500
QUESTION = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [1.5]}]}


def doubling(path: Path) -> Path:
    return save_model(
        path,
        [helper.make_node("Add", ["x", "x"], ["y"])],
        [("x", TensorProto.FLOAT, [1])],
        [("y", TensorProto.FLOAT, [1])],
    )


def answer(site: Daemon, model: str) -> bool:
    """Whether an application there gets the right answer."""
    connection = http.client.HTTPConnection(site.host, 8000, timeout=60)
    with contextlib.closing(connection):
        connection.request("POST", f"/v2/models/{model}/infer", json.dumps(QUESTION))
        response = connection.getresponse()
        content = json.loads(response.read())
        return response.status == 200 and content["outputs"][0]["data"] == [3.0]


@pytest.fixture(scope="module")
def sites() -> Iterator[tuple[Daemon, Daemon]]:
    with that_met({"berlin": "DE", "paris": "DE"}) as (berlin, paris):
        yield berlin, paris


def catalog_of(berlin: Daemon) -> Path:
    """Models that are all the same bytes: most deployed at paris, the others only published."""
    file = doubling(berlin.folder / "double.onnx")
    berlin.cli("model", "push", str(file), "--name", "double", "--version", "1")
    (known,) = berlin.json("model", "list")["models"]
    text = []
    for number in range(SERVED + UNUSED):
        text.append(f'[model."m{number}:1"]\ndigest = "{known["digest"]}"\nbytes = {known["bytes"]}')
        if number < SERVED:
            text.append(f'[deployment.m{number}]\nversion = "1"\nsites = ["paris"]')
    path = berlin.folder / "fleet.toml"
    path.write_text("\n".join(text))
    return path


def test_the_whole_catalog_is_applied_shown_and_served(sites: tuple[Daemon, Daemon]) -> None:
    berlin, paris = sites
    file = catalog_of(berlin)
    berlin.cli("apply", str(file))
    assert berlin.cli("diff", str(file)).stdout == ""
    whole = berlin.folder / "all.toml"
    whole.write_text(berlin.cli("get").stdout)
    assert berlin.cli("diff", str(whole)).stdout == ""

    def served() -> bool:
        rows = paris.get("/1/status")["models"]
        return sum(row["state"] == "ready" for row in rows) == SERVED

    wait_for(served, 120, "paris serves them", sites)
    for number in range(0, SERVED, 7):
        wait_for(lambda n=number: answer(berlin, f"m{n}"), 5, "berlin finds it", sites)


def test_thousands_of_models_are_applied_and_awaited_at_once(tmp_path: Path) -> None:
    count = 2000
    with that_met({"rack": "DE"}) as (site,):
        site.cli("model", "push", str(doubling(tmp_path / "double.onnx")), "--name", "double")
        (known,) = site.json("model", "list")["models"]
        entry = '[model."m{0}:1"]\ndigest = "{digest}"\nbytes = {bytes}\n[deployment.m{0}]\nversion = "1"\n'
        (file := tmp_path / "fleet.toml").write_text("".join(entry.format(number, **known) for number in range(count)))
        assert site.cli("apply", str(file), "--wait").stdout.count("is ready: rack") == count
        wait_for(lambda: answer(site, "m999"), 10, "the last one answers", [site])

"""Three real sites, one with little disk space: which blobs it keeps, removes, and need not fetch."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from daemon_cluster import Daemon, that_met, wait_for
from onnx import TensorProto, helper, numpy_helper
from serving_site import save_model

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

ROOM = "[storage]\nblob_bytes_max = 20_971_520\n"
WEIGHTS = 2_400_000
"""Floats: 9.6 MB, so that the room holds two such models."""


def weights_model(path: Path, seed: int, tuned: int = 0) -> Path:
    """``y = x + w[0] + tail``: large weights of ``seed``, of which training has changed the last few."""
    weights = np.random.default_rng(seed).standard_normal(WEIGHTS, np.float32)
    weights[WEIGHTS - 1000 :] += tuned
    return save_model(
        path,
        [helper.make_node("ReduceMax", ["w"], ["most"], keepdims=0), helper.make_node("Add", ["x", "most"], ["y"])],
        [("x", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        [numpy_helper.from_array(weights, "w")],
    )


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    def little_room(site: Daemon) -> None:
        if site.name == "hamburg":
            site.configure(ROOM)

    with that_met(dict.fromkeys(("berlin", "munich", "hamburg"), "DE"), little_room) as sites:
        yield sites


def push(site: Daemon, model: Path, version: str, *where: str, name: str = "m") -> None:
    site.cli("model", "push", str(model), "--name", name, "--version", version, *where)


def named_at(site: Daemon) -> dict[str, str]:
    """State of each blob that something names, by the beginning of what names it first."""
    rows = site.json("blobs", "list")["blobs"]
    return {row["names"][0].partition(",")[0]: row["state"] for row in rows if row["names"]}


def test_a_new_version_travels_only_as_far_as_it_differs(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, munich, hamburg = sites
    push(berlin, weights_model(tmp_path / "m1.onnx", 1), "1", "--everywhere")
    push(berlin, weights_model(tmp_path / "m2.onnx", 1, tuned=9), "2", "--everywhere")
    for site in (munich, hamburg):
        (told,) = re.findall(r"(\d+) of its (\d+) chunks are in other blobs here", site.log())
        shared, total = map(int, told)
        assert total - 3 <= shared < total
        assert named_at(site) == {"model m:1": "whole", "model m:2": "whole"}

    def answer(site: Daemon) -> float:
        told = site.cli("infer", "m", "--input", "-", "--json", text=json.dumps(QUESTION)).stdout
        return float(json.loads(told)["outputs"][0]["data"][0])

    wait_for(lambda: min(map(answer, sites)) > 9.0, 10, "all answer with version 2", sites)


QUESTION = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [0.0]}]}


def test_a_site_without_room_lets_go_what_two_others_hold(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, munich, hamburg = sites
    push(berlin, weights_model(tmp_path / "n1.onnx", 2), "1", "--sites", "hamburg", name="n")
    assert named_at(hamburg) == {"model m:2": "whole", "model n:1": "whole"}
    hamburg.wait_for_log("2 other sites hold it")
    for site in (berlin, munich):
        assert named_at(site)["model m:1"] == "whole"


def test_what_still_does_not_fit_is_refused_with_its_reason(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, _, hamburg = sites
    model = weights_model(tmp_path / "o1.onnx", 3)
    done = berlin.cli(
        "model", "push", str(model), "--name", "o", "--version", "1", "--sites", "hamburg", "--timeout", "1s", ok=False
    )
    assert done.returncode == 1
    wait_for(lambda: "quota" in hamburg.model("o", "1")["reason"], 10, "hamburg says why", sites)
    told = hamburg.cli("blobs", "list").stdout
    assert "of 20.0 MiB" in told
    assert hamburg.model("m", "2")["state"] == hamburg.model("n", "1")["state"] == "ready"
    done = hamburg.cli(
        "model",
        "push",
        str(model),
        "--name",
        "o",
        "--version",
        "1",
        "--admin-key",
        str(berlin.state_dir / "identity/admin.key"),
        ok=False,
    )
    assert "the quota for blobs is used up" in done.stderr
    assert "atoll model retire NAME:VERSION frees the space of a version" in done.stderr


def test_a_retired_version_goes_everywhere_and_room_comes_of_it(sites: list[Daemon]) -> None:
    berlin, munich, hamburg = sites
    done = berlin.cli("model", "retire", "n:1", ok=False)
    assert "n:1 is deployed" in done.stderr
    berlin.cli("model", "retire", "m:1")
    wait_for(
        lambda: any("retired" in n for row in munich.json("blobs", "list")["blobs"] for n in row["names"]),
        10,
        "munich knows",
        sites,
    )
    for site in (berlin, munich):
        assert len(site.json("blobs", "collect")["removed"]) == 1
        assert "model m:1" not in named_at(site)
    catalog = berlin.folder / "catalog.toml"
    catalog.write_text('[deployment.n]\nversion = "1"\nsites = ["hamburg"]\nis_active = false\n')
    berlin.cli("apply", str(catalog))
    berlin.cli("model", "retire", "n:1")
    wait_for(
        lambda: hamburg.model("o", "1")["state"] == "ready", 60, "n:1 goes and o:1 fits", [hamburg]
    )  # it had been trying all the while
    assert hamburg.json("blobs", "list")["used_bytes"] <= 20 << 20


@pytest.fixture(scope="module")
def small_site() -> Iterator[Daemon]:
    with that_met({"small": "DE"}, lambda site: site.configure("[storage]\nblob_bytes_max = 100_000_000\n")) as sites:
        yield sites[0]


def test_a_push_that_cannot_fit_is_refused_before_its_files_are_read(small_site: Daemon, tmp_path: Path) -> None:
    weights = TensorProto(name="w", data_type=TensorProto.FLOAT, dims=[50 << 30], data_location=TensorProto.EXTERNAL)
    weights.external_data.add(key="location", value="w.bin")
    with (tmp_path / "w.bin").open("wb") as file:
        file.truncate(200 << 30)  # a hole, which takes minutes to hash
    graph = helper.make_graph(
        [helper.make_node("Gather", ["w", "x"], ["y"])],
        "huge",
        [helper.make_tensor_value_info("x", TensorProto.INT64, ["n"])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n"])],
        [weights],
    )
    (path := tmp_path / "huge.onnx").write_bytes(helper.make_model(graph).SerializeToString())
    refused = small_site.cli("model", "push", str(path), "--name", "huge", ok=False)
    assert "the quota for blobs is used up" in refused.stderr


def test_a_push_is_repeated_at_a_site_that_has_no_room_for_a_second_copy(small_site: Daemon, tmp_path: Path) -> None:
    path = save_model(
        tmp_path / "m.onnx",
        [helper.make_node("Gather", ["w", "x"], ["y"])],
        [("x", TensorProto.INT64, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        [numpy_helper.from_array(np.zeros(17 << 20, np.float32), "w")],
    )
    for name in ("m", "m", "other"):
        push(small_site, path, "1", "--no-deploy", "--no-check", name=name)

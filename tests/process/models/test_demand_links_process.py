"""Real sites on delayed links: a busy model comes near, and no request fails while it comes or goes."""

import os

import pytest
from daemon_cluster import wait_for
from demand_cluster import busy, four_sites, holders, push, write_model
from wan_switch import why_not

WHY_NOT = why_not()
pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(WHY_NOT) and os.environ.get("ATOLL_REQUIRE_ALL") != "1", reason=WHY_NOT),
]


@pytest.fixture(scope="module")
def sites():
    with four_sites() as sites:
        yield list(sites.values())


def test_a_tower_takes_a_busy_model_and_a_hub_takes_it_for_a_small_tower(sites, tmp_path):
    core, _, small, west = sites
    push(sites, write_model(tmp_path / "m.onnx", 7, 5), "rank", "--replicas-max", "4", "--idle", "15s")
    assert holders(sites, "rank") == {"core"}

    with busy(west, "rank") as in_west, busy(small, "rank") as in_east:
        wait_for(lambda: (in_west[-1].site, in_east[-1].site) == ("west", "hub"), 60, "it is near", sites)
        wait_for(lambda: "it saves" in core.cli("model", "status", "rank").stdout, 30, "a reason", sites)
        (report,) = core.json("model", "status", "rank")["placement"]["models"]
    assert in_west[0].site == "core"
    assert {(answer.status, answer.text) for answer in in_west + in_east} == {(200, "[7.0]")}
    rows = {row["site"]: row for row in report["sites"]}
    assert "replicas_min" in rows["core"]["why"]
    assert "serving.sessions_bytes" in rows["small"]["why"]
    assert {row["region"] for row in report["regions"] if row["requests_per_s"]} == {"east", "west"}

    wait_for(lambda: holders(sites, "rank") == {"core"}, 60, "the idle copies go", sites)


def test_the_only_copy_follows_the_demand_to_another_region(sites, tmp_path):
    _, _, small, west = sites
    push(sites, write_model(tmp_path / "m.onnx", 8), "single", "--replicas-max", "1")
    for site, host in ((west, "west"), (small, "hub")):
        with busy(site, "single") as answers:
            wait_for(lambda host=host: holders(sites, "single") == {host}, 90, f"it is only at {host}", sites)
            count = len(answers)
            wait_for(lambda count=count: len(answers) > count + 20)
        assert answers[-1].site == host
        assert {(answer.status, answer.text) for answer in answers} == {(200, "[8.0]")}


def test_a_region_whose_sites_are_too_small_is_named(sites, tmp_path):
    core, _, small, _ = sites
    push(sites, write_model(tmp_path / "m.onnx", 9), "far", "--replicas-max", "2", "--sites", "core,small")

    def shortages():
        (report,) = core.json("model", "status", "far")["placement"]["models"]
        return {row["region"]: row["shortage"] for row in report["regions"] if row["shortage"]}

    with busy(small, "far"):
        wait_for(lambda: "at small, it needs" in shortages()["east"], 30, "a shortage", sites)
        (line,) = [line for line in core.cli("model", "status").stdout.splitlines() if line.startswith("far ")]
    assert "east" in line

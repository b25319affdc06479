"""Real sites run jobs that sample them, also together with sites of the released version."""

from collections.abc import Iterator
from typing import Any

import pytest
from daemon_cluster import (
    Daemon,
    check_not_failed,
    digits,
    make_cluster,
    running,
    scratch,
    start_together,
    submit_job,
    wait_for,
)
from released_sites import released_program

from agent.foundation.ids import SiteId
from agent.logic.federation.rounds.sampling import sampling_order
from agent.wire.catalog_documents import Job

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

IN_GROUPS = """
import sys
from agent.cli.main import main
from agent.logic.federation.rounds import sharded_averaging, update_collection
sharded_averaging.UPDATES_AT_ONE_SITE = update_collection.UPDATES_AT_ONE_SITE = 3
sys.exit(main(sys.argv[1:]))
"""
"""The agent, for which four updates are a large round."""


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """Three sites with data, one without, and a released one with data."""
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("a", "b", "c", "empty", "old")]
        make_cluster(every)
        (script := folder / "in_groups.py").write_text(IN_GROUPS)
        bind = digits(300)
        for site in every:
            site.script = (str(script),)
            if site.name != "empty":
                bind(site)
        every[-1].program = released_program(folder / "released")
        with running(*every):
            start_together(*every)
            yield every


def shown(site: Daemon, job: str, *, rounds: int, state: str = "") -> dict[str, Any]:
    """The job at ``site``, once it has so many rounds."""

    def look() -> dict[str, Any] | None:
        found = site.get(f"/1/jobs/{job}")
        check_not_failed(found)
        is_there = len(found["rounds_done"]) >= rounds and state in ("", found["state"])
        return found if is_there else None

    return wait_for(look, 180, f"{rounds} rounds of {job}", [site])


def counted(round_: dict[str, Any]) -> set[str]:
    return {update["name"] for update in round_["counted"]}


def test_each_round_counts_its_sample_and_a_site_without_data_serves_the_result(sites) -> None:
    job = submit_job(sites[0], rounds=6, sites_per_round=2, seed=5, publish="digits")
    found = shown(sites[3], job, rounds=6, state="finished")
    assert (found["sites_per_round"], "old" in found["committee"]) == (2, False)
    assert found["final"]["accuracy"] > 0.4
    ids = {
        SiteId(bytes.fromhex(member.get("/1/status")["site"])): member.name
        for member in sites
        if member.name != "empty"
    }
    assert all(counted(row) <= set(ids.values()) for row in found["rounds_done"])  # a site may never be drawn
    seeded = Job(job, "", "", (), 6, 1, 1, 0.1, 5, 2, 1.0, "", ())
    for row in found["rounds_done"][1:]:  # a site may learn of the job too late for the first
        if row["aggregator"] != "old":
            assert counted(row) == {ids[site_id] for site_id in sampling_order(seeded, row["round"], ids)[:2]}
    assert "sites per round: 2" in sites[0].cli("job", "show", job).stdout
    for site in sites[:3]:
        site.cli("job", "audit", job)
    wait_for(lambda: sites[3].model("digits", job)["state"] == "ready", 60, "it is served", sites)


def test_the_author_is_told_of_released_sites(sites) -> None:
    draft = {"name": "d", "recipe": "mnist-2nn", "dataset": "digits", "sites_per_round": 2}
    assert "runs at old:" in sites[0].admin.post("/1/jobs/draft", draft)["warning"]


def test_a_site_that_binds_the_data_later_comes_in_and_groups_make_the_mean(sites) -> None:
    job = submit_job(sites[0], rounds=1000, sites_per_round=5, sites_min=4)
    found = shown(sites[0], job, rounds=2)
    assert counted(found["rounds_done"][1]) == {"a", "b", "c", "old"}
    sites[3].stop()
    digits(300)(sites[3])
    sites[3].start().wait_ready()

    def has_come() -> bool:
        return "empty" in counted(sites[0].get(f"/1/jobs/{job}")["rounds_done"][-1])

    wait_for(has_come, 120, "the site is counted", sites)
    assert sites[0].get(f"/1/jobs/{job}")["best"]["accuracy"] > 0.3
    sites[0].cli("job", "cancel", job)


@pytest.mark.prove
def test_a_released_aggregator_counts_all_sites_of_a_sampled_job(sites) -> None:
    with scratch() as folder:
        every = new, *old = [Daemon(folder, name) for name in ("new", "old-1", "old-2")]
        make_cluster(every)
        bind = digits(300)
        for site in every:
            bind(site)
        for site in old:
            site.program = sites[-1].program
        with running(*every):
            start_together(*every)
            job = submit_job(new, rounds=1000, sites_per_round=2)
            shown(new, job, rounds=1)
            new.stop()
            shown(old[0], job, rounds=len(shown(old[0], job, rounds=1)["rounds_done"]) + 2)
            new.start().wait_ready()

            def has_all() -> bool:
                last = old[0].get(f"/1/jobs/{job}")["rounds_done"][-1]
                return last["aggregator"] != "new" and len(counted(last)) == 3

            wait_for(has_all, 120, "a released site counts all three", every)
            new.cli("job", "audit", job)

"""Real sites say why a job has no aggregator, and a site without a part in a job knows it all the same."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from daemon_cluster import Daemon, digits, make_cluster, running, scratch, start_together, submit_job, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

NO_TRAINING = "[training]\nenabled = false"


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """Three that cannot train run at first, and so are the committee; only ``trainer`` can, and has data."""
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("a", "b", "c", "idle", "trainer")]
        make_cluster(every)
        for site in every[:-1]:
            site.configure(NO_TRAINING)
        digits(300)(every[-1])
        with running(*every):
            start_together(*every[:3])
            yield every


def election(site: Daemon, job: str, cause: str, saying: str = "") -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        found = site.get(f"/1/jobs/{job}")["election"]
        return found if found and found["cause"] == cause and saying in found["why"] else None

    return wait_for(look, 90, f"{cause} at {site.name}", [site])


def test_job_show_says_why_there_is_no_aggregator_until_a_site_can_be_one(sites) -> None:
    a, b, c, idle, trainer = sites
    job = submit_job(a, rounds=1000, sites_min=1, sites_per_round=1)
    first = election(a, job, "no_candidate")
    assert '3 say "training is switched off here' in first["why"]

    idle.start().wait_ready()
    wait_for(lambda: idle.get("/1/jobs")["jobs"], 60, "the job is known", [idle])
    assert election(idle, job, "no_candidate")["since"] == pytest.approx(first["since"], abs=5)
    told = idle.cli("job", "show", job).stdout
    assert "no aggregator since 2" in told
    assert "  b: training is switched off here" in told

    b.kill()
    c.stop()
    found = election(idle, job, "no_majority")
    assert {member["name"] for member in found["committee"] if member["state"] == "silent"} == {"b", "c"}
    assert f"atoll job recover {job}" in a.cli("job", "show", job).stdout

    for site in (b, c, trainer):
        site.start().wait_ready()
    wait_for(lambda: a.get(f"/1/jobs/{job}")["round"] >= 3, 120, "rounds", [a, trainer])
    listed = wait_for(lambda: [row for row in idle.get("/1/jobs")["jobs"] if row["round"] >= 3], 5, "the list")
    assert (listed[0]["aggregator"], "accuracy" in listed[0]["metrics"]) == ("trainer", True)
    shown = idle.json("job", "show", job)
    assert shown["election"] is None
    assert [round_["round"] for round_ in shown["rounds_done"][:3]] == [1, 2, 3]
    a.cli("job", "cancel", job)


def test_a_site_without_a_part_learns_of_the_result_and_fetches_the_rounds_on_request(sites) -> None:
    for site in sites[3:]:  # keeps them off the committee
        site.cli("drain")
    wait_for(lambda: sites[0].alive() <= {"a", "b", "c"}, 30, "they drain", sites)
    job = submit_job(sites[0], rounds=3, sites_min=1, publish="digits", publish_if_worse=True)
    for site in sites[3:]:
        site.cli("undrain")
    for site in sites:  # none of them is asked about the job
        wait_for(lambda site=site: f"job {job} ended after 3" in site.log(), 45, "the end", sites)
    for site in sites:
        shown = site.json("job", "show", job)
        assert (shown["published"], len(shown["rounds_done"])) == (f"digits:{job}", 3)
        assert "idle" not in shown["committee"]
        site.cli("job", "audit", job)


def test_job_watch_follows_a_job_to_its_end_at_every_site(sites) -> None:
    idle = sites[3]
    idle.cli("drain")  # it is on no new committee, and is not told of the end
    wait_for(lambda: "idle" not in sites[0].alive(), 30, "it drains", sites)
    job = submit_job(sites[0], rounds=4, sites_min=1)
    wait_for(lambda: len(idle.get("/1/jobs")["jobs"]) == 3, 60, "the job is known", [idle])
    last = json.loads(idle.cli("job", "watch", job, "--json").stdout.splitlines()[-1])
    assert (last["state"], last["round"], last["participants"]) == ("finished", 4, 1)

"""Real sites train with secure sums, and lose their aggregator."""

from collections.abc import Iterator

import pytest
from daemon_cluster import PASSPHRASE, Daemon, wait_for
from secure_sum_kills import STEPS, Outcome, five_sites, run

from tests.effort import PROVES

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

KILLED_AT = [*(STEPS if PROVES else ["MaskRequest", "SharesRequest"]), ""]
"""In the last round all are back, as the final metrics need them too."""
UNDISTURBED = [""] * len(KILLED_AT)


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with five_sites() as every:
        yield every
        for site in every:
            assert "Traceback" not in site.log(), site.log()


@pytest.fixture(scope="module")
def undisturbed(sites) -> Outcome:
    return run(sites, UNDISTURBED)


def test_a_secure_job_learns_what_a_plain_one_does_and_shows_no_site_s_metrics(sites, undisturbed):
    plain = run(sites, UNDISTURBED, is_secure=False).job
    assert undisturbed.job["final"]["metrics"] == pytest.approx(plain["final"]["metrics"], 1e-5)
    for secure, other in zip(undisturbed.job["rounds_done"], plain["rounds_done"], strict=True):
        assert "mse" in secure["metrics"]
        assert secure["metrics"] == pytest.approx(other["metrics"], 1e-5)
        assert all("mse" in update for update in other["counted"])
        assert not any("mse" in update or "holdout" in update for update in secure["counted"])


def test_a_successor_commits_the_same_bytes_and_no_site_trains_again(sites, undisturbed):
    found = run(sites, KILLED_AT)
    assert found.parameters == undisturbed.parameters
    assert found.job["final"]["metrics"] == undisturbed.job["final"]["metrics"]
    assert found.trained_again == 0


def test_no_key_or_plain_update_is_left_when_the_jobs_are_over(sites, undisturbed):  # noqa: ARG001
    def is_tidy() -> bool:
        return not any([*site.state_dir.glob("jobs/*/secure/*")] for site in sites)

    wait_for(is_tidy, 60, "the secrets are deleted", sites)


@pytest.mark.prove
def test_an_aggregator_that_stays_away_is_a_dropout_of_its_own_sum(sites):
    found = run(sites, ["", "MaskRequest"], sites_min=4)
    counted = {update["name"] for update in found.job["rounds_done"][1]["counted"]}
    assert counted == {site.name for site in sites} - {*found.killed}
    assert found.trained_again == 0


@pytest.mark.prove
def test_the_remedy_for_a_change_beyond_the_range_reaches_the_job_s_author(sites):
    file = sites[0].folder / "job.toml"
    keys = 'name = "far"\ncode = "line.py"\ndataset = "line"\nrounds = 1'
    file.write_text(f"{keys}\n[privacy]\nsecure_sum = true\nchange_max = 0.01")
    job = sites[0].json("job", "submit", str(file))["id"]

    def failure() -> str:
        found = sites[0].get(f"/1/jobs/{job}")
        return found["reason"] if found["state"] == "failed" else ""

    assert "raise change_max" in wait_for(failure, 90, "the job fails", sites)


@pytest.mark.prove
@pytest.mark.parametrize(
    "keys",
    [
        {"ranges": 3, "outer": "nesterov"},
        {"regions": ["north"], "region_sites_min": 4, "sites_min": 1, "dataset": "north"},
    ],
    ids=["ranges", "regions"],
)
def test_ranges_and_regions_reach_the_metrics_of_a_plain_job(sites, keys):
    secure = run(sites, ["", ""], **keys).job
    plain = run(sites, ["", ""], is_secure=False, **keys).job
    assert secure["final"]["metrics"] == pytest.approx(plain["final"]["metrics"], 1e-5)


@pytest.mark.prove
def test_a_restored_site_leaves_the_job_and_takes_part_in_the_next(sites):
    def restore(site: Daemon) -> None:
        (passphrase := site.folder / "passphrase").write_text(PASSPHRASE)
        words = str(site.folder / "backup"), "--passphrase-file", str(passphrase)
        site.cli("backup", *words)
        site.cli("restore", *words, "--replace")

    found = run(sites, ["MaskRequest", ""], before_start=restore, sites_min=4)
    assert [len(round_["counted"]) for round_ in found.job["rounds_done"]] == [4, 4]
    assert len(run(sites, [""]).job["rounds_done"][0]["counted"]) == 5


def test_a_job_that_only_evaluates_sums_the_metrics_of_the_job_that_it_starts_from(sites, undisturbed):
    found = run(sites, [""], start=undisturbed.job["id"], evaluate_only=True).job
    assert found["final"]["metrics"] == pytest.approx(undisturbed.job["final"]["metrics"], 1e-5)
    assert not found["final_sites"]

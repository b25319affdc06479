"""A job with 4 bits in both directions, ranges and Nesterov outlives the death of any site at any step of a round."""

from collections.abc import Sequence

import pytest
from daemon_cluster import PASSPHRASE, wait_for
from small_result_kills import MODEL_BYTES, four_sites

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

STEPS = {
    "aggregator": (
        "gets Offer",
        "has sent SumRange",
        "begins ApplyResult",
        "has sent Result",
        "has done ApplyResult",
        "has sent Keep",
        "has sent Accept",
        "learns of the commit",
    ),
    "owner": (
        "gets SumRange",
        "begins AggregateRange",
        "has done AggregateRange",
        "gets Result",
        "has done ApplyResult",
        "learns of the commit",
    ),
    "trainer": (
        "Advanced",
        "Trained",
        "has sent Offer",
        "gets Result",
        "begins ApplyResult",
        "has done ApplyResult",
        "learns of the commit",
    ),
}
"""As ``dying_site`` names them."""
BEFORE_THE_OFFER = ("trainer Advanced", "trainer Trained")
OVERLAP = 0.4


def kill_at(steps: Sequence[str], overlap: float, *, stays_away: bool) -> None:
    """Run a round for each step, between two calm ones.

    If the dead site ``stays_away``, the others commit the round without it. Otherwise each round needs all sites.
    """
    last = len(steps) + 2
    with four_sites() as fleet:
        fleet.submit(last, range(2, last + 1), sites_min=3 if stays_away else 4, overlap=overlap)
        fleet.wait_for_round(1)
        victims = {}
        for round_, step in enumerate(steps, 2):
            victims[round_] = victim = fleet.run_until_death(round_, step)
            if stays_away:
                fleet.wait_for_round(round_)
            victim.start().wait_ready()
            wait_for(lambda: all(len(site.alive()) == 4 for site in fleet.sites), 60, "all see all", fleet.sites)
            fleet.wait_for_round(round_)
        fleet.release(last)
        rounds = fleet.finish()

        for round_, victim in victims.items():
            needed = {site.name for site in fleet.sites if site is not victim or not stays_away}
            assert needed <= {update["name"] for update in rounds[round_ - 1]["counted"]}, steps[round_ - 2]
        trained = [(note["site"], note["round"]) for note in fleet.notes("trained")]
        assert len(trained) == len(set(trained)), "a site has had to train a round again"
        fleet.check_with_numpy(rounds)
        assert [fleet.fetched_in_full(site) for site in fleet.sites] == [set()] * 4
        fleet.check_result(victims[2], "final.safetensors", rounds[-1]["parameters"])
        fleet.check_databases()


def test_a_site_of_each_role_dies() -> None:
    kill_at(("owner gets Result", "aggregator has sent Keep", "trainer Advanced"), OVERLAP, stays_away=False)


@pytest.mark.prove
@pytest.mark.parametrize("stays_away", [False, True], ids=["returns", "stays away"])
@pytest.mark.parametrize("overlap", [0.0, OVERLAP])
@pytest.mark.parametrize("role", STEPS)
def test_a_site_dies_at_each_step(role: str, overlap: float, *, stays_away: bool) -> None:
    kill_at([f"{role} {step}" for step in STEPS[role]], overlap, stays_away=stays_away)


@pytest.mark.parametrize("overlap", [OVERLAP, pytest.param(0.0, marks=pytest.mark.prove)])
def test_a_site_that_joins_late_fetches_a_snapshot_and_the_results_after_it(overlap: float) -> None:
    with four_sites(started=3) as fleet:
        late = fleet.sites[-1]
        fleet.submit(11, [11], sites_min=3, overlap=overlap)
        fleet.wait_for_round(10)
        fleet.start(late)
        fleet.wait_for_parameters(late, 10)
        assert fleet.fetched_in_full(late) == {8}
        # Parameters and momentum, two results, and whatever else a new site is told.
        assert 1 < late.get("/1/status")["traffic"]["received_bytes"] / MODEL_BYTES < 2.7
        newest = fleet.show(late)["rounds_done"][-1]["parameters"]
        fleet.check_result(late, "checkpoint/checkpoint.safetensors", newest, "--checkpoint")
        fleet.release(11)
        fleet.check_with_numpy(fleet.finish())


@pytest.mark.prove
@pytest.mark.parametrize("overlap", [0.0, OVERLAP])
def test_a_site_that_has_missed_rounds_fetches_only_their_results(overlap: float) -> None:
    with four_sites() as fleet:
        fleet.submit(7, [2, 7], sites_min=3, overlap=overlap)
        fleet.wait_for_round(1)
        victim = fleet.run_until_death(2, "trainer Advanced")
        fleet.wait_for_round(6)
        before = len(fleet.notes("fetched", victim))
        victim.start().wait_ready()
        fleet.wait_for_parameters(victim, 6)
        # Five results of an eighth of the model each, and the records of their rounds.
        assert 0.3 < sum(note["bytes"] for note in fleet.notes("fetched", victim)[before:]) / MODEL_BYTES < 0.8
        fleet.release(7)
        fleet.check_with_numpy(fleet.finish())
        assert not fleet.fetched_in_full(victim)
        fleet.check_databases()


@pytest.mark.prove
@pytest.mark.parametrize("overlap", [0.0, OVERLAP])
def test_a_pause_and_a_restore_change_no_round(overlap: float) -> None:
    with four_sites() as fleet:
        hub = fleet.sites[0]
        fleet.submit(7, [3, 4, 5], sites_min=4, overlap=overlap)
        fleet.wait_for_round(2)
        fleet.release(3)
        hub.cli("job", "pause", fleet.job)
        wait_for(lambda: {fleet.show(site)["state"] for site in fleet.sites} == {"paused"}, 60, "paused", fleet.sites)
        committee = fleet.show(hub)["committee"]
        restored = next((site for site in fleet.sites if site.name not in committee), fleet.sites[-1])
        (passphrase := restored.folder / "passphrase").write_text(PASSPHRASE)
        backup = (str(restored.folder / "backup"), "--passphrase-file", str(passphrase))
        restored.cli("backup", *backup)
        hub.cli("job", "resume", fleet.job)
        fleet.release(4)

        # A restore leaves the job's files. The site has carried its last rounding error once it has read the round.
        wait_for(lambda: len(fleet.show(restored)["rounds_done"]) == 4, 90, "round 4 is read", fleet.sites)
        restored.stop()
        restored.cli("restore", *backup, "--replace")
        restored.start().wait_ready()
        fleet.release(5)
        fleet.check_with_numpy(fleet.finish(restored))
        audited = restored.cli("job", "audit", fleet.job, ok=False)
        assert (audited.returncode, "WRONG" in audited.stdout) == (1, False)
        assert "NOT VERIFIED: this site cannot vouch for its update in round 4: it was restored on" in audited.stdout

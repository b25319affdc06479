"""Real daemons make a round's mean in ranges, with an aggregator that is killed: the same bytes as one that is not."""

import time
from collections.abc import Iterator

import pytest
from daemon_cluster import Daemon, check_not_failed, digits, patient, submit_job, that_met, wait_for
from rounds_faults import view

from tests.effort import PROVES, only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

ROUNDS = 4 if PROVES else 3


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met(dict.fromkeys(("berlin", "munich", "paris", "rome"), "DE"), digits(300)) as made:
        yield made


def submitted(sites: list[Daemon], **more: object) -> str:
    """A job whose every round counts all sites, so that nothing is left to chance."""
    keys = {"name": "ranges", "rounds": ROUNDS, "sites_min": len(sites), "seed": 3, "epochs": 2}
    return submit_job(sites[0], **(keys | {"round_timeout_s": 60.0} | more))


def parameters(sites: list[Daemon], job: str) -> list[str]:
    """Digests of each round's parameters; they must be equal at all sites."""

    def is_over(site: Daemon) -> bool:
        seen = view(site, job)
        check_not_failed(seen)
        return seen["state"] == "finished" and len(seen["rounds_done"]) == ROUNDS

    wait_for(lambda: all(map(is_over, sites)), 150, "finished everywhere", sites)
    found = {site.name: [row["parameters"] for row in view(site, job)["rounds_done"]] for site in sites}
    assert len({tuple(row) for row in found.values()}) == 1, found
    return found[sites[0].name]


def kill_the_aggregator(sites: list[Daemon], job: str, rounds: int) -> Daemon:
    wait_for(lambda: all(view(site, job) for site in sites), 30, "all know the job", sites)
    # Not ``wait_for``: its pauses grow, and the last rounds could pass within one.
    deadline = time.monotonic() + patient(90)
    while not (ahead := [seen for site in sites if (seen := view(site, job))["round"] >= rounds]):
        assert time.monotonic() < deadline, sites[0].log()
        time.sleep(0.05)
    victim = next(site for site in sites if site.name == ahead[0]["aggregator"])
    victim.kill()
    victim.start()
    return victim


def test_what_ranges_were_made_of_is_gone_when_the_job_is_over(sites: list[Daemon]) -> None:
    """Each site keeps the rounds' lists, the last parameters and the best, and no part of an update."""
    job = submitted(sites, ranges=3)
    expected = parameters(sites, job)[-1]
    for site in sites:
        assert site.cli("job", "audit", job).returncode == 0, site.cli("job", "audit", job).stdout

        def large(site: Daemon = site) -> list[int]:
            files = (site.state_dir / "blobs" / "data").iterdir()
            return [size for file in files if (size := file.stat().st_size) > 100_000]

        wait_for(lambda: len(large()) <= 2, 30, "the last and the best are left", [site])
        # The last may also be the best, and then the second one is a part that is about to go.
        wait_for(lambda: all(size > 700_000 for size in large()), 30, "no part of 256 KiB, no range", [site])
    assert len(expected) == 64


@pytest.mark.parametrize("more", only_first(1, [{"outer": "momentum", "correction": "scaffold"}, {}]), ids=str)
def test_one_aggregator_ranges_and_a_successor_make_the_same_bytes(sites: list[Daemon], more: dict[str, str]) -> None:
    calm = submitted(sites, **more)
    expected = parameters(sites, calm)
    assert len(set(expected)) == ROUNDS
    in_ranges = submitted(sites, ranges=3, **more)
    assert parameters(sites, in_ranges) == expected
    for ranges in (1, 4) if PROVES else (4,):
        killed = submitted(sites, ranges=ranges, **more)
        victim = kill_the_aggregator(sites, killed, 1)
        assert parameters(sites, killed) == expected
        epochs = {row["epoch"] for row in view(victim, killed)["rounds_done"]}
        assert len(epochs) > 1, "another has finished it"

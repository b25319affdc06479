"""Real sites, among them both released versions: who takes part in a protected job, and who gets an update."""

import contextlib
import http.client
from collections.abc import Iterator
from typing import Any

import pytest
from daemon_cluster import (
    Daemon,
    check_not_failed,
    make_cluster,
    running,
    scratch,
    start_together,
    submit_job,
    wait_for,
    write_digits,
)
from released_sites import FIRST_RELEASED, RELEASED, released_program

from agent.drivers.network import tls
from agent.drivers.system import keystore
from tests.effort import PROVES

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

NEW, OLD = ("a", "b", "strict"), {"old": RELEASED, "older": FIRST_RELEASED}
FLOOR = "[datasets.digits.privacy]\nsites_min = 3"
Sites = dict[str, Daemon]


def bind(site: Daemon, floor: str = "") -> None:
    site.configure(f'[datasets.digits]\npath = "{site.folder / "data"}"\n{floor}')


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    """All have data; the operator of ``strict`` has set a floor."""
    with scratch() as folder:
        every = {name: Daemon(folder, name) for name in (*NEW, *OLD)}
        make_cluster(list(every.values()))
        for part, (name, site) in enumerate(every.items()):
            write_digits(site.folder / "data", part=part, samples=300)
            bind(site, FLOOR if name == "strict" else "")
        for name, commit in OLD.items():
            every[name].program = released_program(folder / commit, commit)
        with running(*every.values()):
            start_together(*every.values(), timeout_s=240)
            yield every


def finished(site: Daemon, job: str) -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        found = site.get(f"/1/jobs/{job}")
        check_not_failed(found)
        is_whole = len(found["rounds_done"]) == found["rounds"]
        return found if found["state"] == "finished" and is_whole else None

    return wait_for(look, 240, f"the end of {job}", [site])


def counted(found: dict[str, Any]) -> set[str]:
    return {update["name"] for row in found["rounds_done"] for update in row["counted"]}


def updates_of(site: Daemon, job: str) -> list[bytes]:
    return [bytes.fromhex(row["update"]) for row in site.get(f"/1/jobs/{job}/audit")["rows"]]


def fetched(asker: Daemon, holder: Daemon, digest: bytes) -> int:
    """The status with which ``holder`` answers a member's request for the start of a blob."""
    context = tls.client_context(keystore.load(asker.identity_dir))
    call = http.client.HTTPSConnection(holder.host, 7412, context=context, timeout=120)
    with contextlib.closing(call):
        call.request("GET", f"/blobs/{digest.hex()}/chunks/0")
        return call.getresponse().status


def test_released_sites_and_one_with_a_higher_floor_stay_out_of_a_protected_job(sites: Sites) -> None:
    draft = {"name": "d", "recipe": "mnist-2nn", "dataset": "digits", "update_bits": 8}
    warning = sites["strict"].admin.post("/1/jobs/draft", draft)["warning"]
    assert "runs at old, older:" in warning
    assert "only to jobs with sites_min = 3" in warning
    job = submit_job(sites["a"], update_bits=8, rounds=3, epochs=3)
    found = finished(sites["a"], job)
    assert set(found["committee"]) == set(NEW)
    assert counted(found) == {"a", "b"}
    assert found["final"]["accuracy"] > 0.4
    assert not updates_of(sites["strict"], job)
    for name in OLD:
        assert not sites[name].get("/1/jobs")["jobs"]
        assert "refused" not in sites[name].log()


def test_an_update_of_any_job_goes_only_to_the_aggregator(sites: Sites) -> None:
    job = submit_job(sites["a"], sites_min=len(sites) + 1)  # so that the round stays open

    trained = [sites[name] for name in NEW]
    wait_for(lambda: all(updates_of(site, job) for site in trained), 240, "all have trained", trained)
    aggregator = sites[sites["a"].get(f"/1/jobs/{job}")["aggregator"]]
    holder = sites["b" if aggregator.name != "b" else "strict"]
    (update,) = updates_of(holder, job)
    for is_restarted in (False, True) if PROVES else (False,):
        if is_restarted:
            holder.stop()
            holder.start().wait_ready(240)
        wait_for(lambda: fetched(aggregator, holder, update) == 200, 120, "it is given", [holder])
        others = [site for site in sites.values() if site not in (holder, aggregator)]
        given = [other.name for other in others if fetched(other, holder, update) != 403]
        # On a busy machine the committee may elect anew, and the update is offered to the aggregator of each epoch.
        assert len(given) <= holder.get(f"/1/jobs/{job}")["epoch"] - 1, given
    if aggregator.name in NEW:
        wait_for(lambda: fetched(others[0], aggregator, update) == 403, 120, "it is not passed on")
    sites["a"].cli("job", "cancel", job)


@pytest.mark.prove  # restarts sites
def test_a_waiting_job_goes_on_with_a_site_that_is_upgraded_and_one_whose_floor_is_lowered(sites: Sites) -> None:
    old, strict = sites["old"], sites["strict"]
    bind(strict, "[datasets.digits.privacy]\nsecure_sum = true")
    strict.cli("reload")
    job = submit_job(sites["a"], rule="median", update_bits=4, sites_min=4)

    def has_reasons() -> bool:
        shown = sites["a"].cli("job", "show", job).stdout
        return "too old for this job" in shown and "[privacy] secure_sum = true" in shown

    wait_for(has_reasons, 120, "the job says what it lacks", sites.values())
    bind(strict, FLOOR)
    strict.cli("reload")
    old.stop()
    released = old.program
    del old.program
    old.start().wait_ready(240)
    assert counted(finished(sites["a"], job)) == {*NEW, "old"}
    old.stop()
    old.program = released
    old.start().wait_ready(240)
    assert job not in {row["id"] for row in old.get("/1/jobs")["jobs"]}

"""A hub and a shop behind a router, set up by the last release, are upgraded one after the other."""

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS, internet
from network_scenarios import ROOT, all_meet, all_train, answers, push_doubling, with_data
from released_sites import ReleasedSite, released_program
from rounds_faults import view

from agent import __version__
from tests.last_release import LAST_RELEASE

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites():
    with internet() as net:
        hub = with_data(net, "hub", net.server("hub"), kind=ReleasedSite)
        shop = with_data(net, "shop", net.shop("shop"), kind=ReleasedSite)
        hub.program = shop.program = released_program(net.folder / "released", LAST_RELEASE)
        every = [hub.found(), shop.join(hub)]
        for site in every:
            push_doubling(hub, site)
        check_all_serve(every)
        yield every


def check_all_serve(sites):
    all_meet(sites)
    for caller in sites:
        for site in sites:
            answers(caller, site)


def is_upgraded(site):
    return site.get("/1/status")["version"] == __version__


@pytest.fixture(scope="module")
def job_of_both_releases(sites):
    hub, _ = sites
    hub.upgrade()
    all_meet(sites)
    return all_train(sites)


def test_an_upgraded_hub_and_a_released_shop_serve_train_and_report_to_each_other(sites, job_of_both_releases):
    hub, shop = sites
    assert [is_upgraded(site) for site in sites] == [True, False]
    assert {site["name"] for site in job_of_both_releases["rounds_done"][-1]["counted"]} == {"hub", "shop"}
    check_all_serve(sites)
    wait_for(lambda: hub.admin.post("/1/sites/shop/report"), 60, "the shop reports", sites)
    wait_for(lambda: shop.admin.post("/1/sites/hub/report"), 60, "the hub reports", sites)


def has_ended_rollout(site):
    return site.get("/1/rollouts", model="both")["rollouts"][0]["here"]["stage"] == "ended"


def test_an_upgraded_hub_does_not_follow_a_released_shop_that_does_not_say_what_it_has_measured(sites):
    hub, shop = sites
    push = ("model", "push", str(ROOT / "examples/double.onnx"), "--name", "both", "--everywhere", "--no-check")
    hub.cli(*push, "--version", "1")
    (hub.folder / "terms.toml").write_text(
        '[deployment.both]\nversion = "1"\n[deployment.both.rollout]\nobserve_s = 1\n'
        'error_rate_max = 0.01\naccuracy_min = 0.9\nholdout = "nowhere"\n'
    )
    assert "their tests do not count: shop" in hub.cli("apply", str(hub.folder / "terms.toml")).stderr
    hub.cli(*push, "--version", "2")
    wait_for(lambda: has_ended_rollout(shop), 60, "the shop takes the version", sites)
    wait_for(lambda: hub.get("/1/rollouts", model="both")["rollouts"][0]["is_held"], 60, "the hub waits", sites)
    assert "accuracy_min: not measured" in hub.cli("rollout", "status").stdout
    assert not has_ended_rollout(hub)
    hub.cli("rollout", "resume", "both", "--unmeasured")
    wait_for(lambda: all(map(has_ended_rollout, sites)), 60, "the rollout ends", sites)


def test_an_upgraded_shop_has_its_model_job_and_audit_log_without_the_hub(sites, job_of_both_releases):
    hub, shop = sites
    job = job_of_both_releases["id"]
    before = view(shop, job)
    hub.stop()
    shop.upgrade()
    assert is_upgraded(shop)
    answers(shop, shop)
    assert has_ended_rollout(shop), "the upgrade takes back no version"
    after = wait_for(lambda: view(shop, job), 30, "the job is listed", [shop])
    assert (after["state"], after["round"]) == ("finished", before["round"])
    hub.start().wait_ready()
    check_all_serve(sites)
    for site in sites:
        site.cli("audit", "verify")


def test_the_last_release_runs_again_on_what_the_upgraded_shop_has_stored(sites):
    _, shop = sites
    shop.stop()
    shop.program = released_program(shop.folder / "released", LAST_RELEASE)
    shop.start().wait_ready()
    assert not is_upgraded(shop)
    check_all_serve(sites)


def test_the_usage_report_names_a_site_that_kept_none_also_after_its_retirement(sites):
    hub, _ = sites
    assert hub.get("/1/usage", since="yesterday")["unanswered"][0]["sites"] == ["shop"]
    hub.cli("site", "retire", "shop", "--grace", "1s", "--force")
    report = hub.get("/1/usage", since="yesterday")
    assert (report["unanswered"], sorted(report["problems"])) == ([], ["hub", "shop"])

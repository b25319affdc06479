"""An upgraded hub beside a shop with 0.4, which keeps no usage and does not say what a rollout has measured."""

import pytest
from daemon_cluster import wait_for
from nat_networks import NEEDS_ROUTERS
from network_scenarios import ROOT
from released_hub_and_shop import check_all_serve, released_hub_and_shop
from released_sites import RELEASE_0_4, released_program

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites():
    with released_hub_and_shop(RELEASE_0_4) as (hub, shop):
        hub.upgrade()
        check_all_serve([hub, shop])
        yield [hub, shop]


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


def test_the_shop_keeps_that_version_in_its_upgrade_and_runs_0_4_again(sites):
    _, shop = sites
    shop.upgrade()
    assert has_ended_rollout(shop)
    shop.stop()
    shop.program = released_program(shop.folder / "released", RELEASE_0_4)
    shop.start().wait_ready()
    check_all_serve(sites)


def test_the_usage_report_names_a_site_that_kept_none_also_after_its_retirement(sites):
    hub, _ = sites
    assert hub.get("/1/usage", since="yesterday")["unanswered"][0]["sites"] == ["shop"]
    hub.cli("site", "retire", "shop", "--grace", "1s", "--force")
    report = hub.get("/1/usage", since="yesterday")
    assert (report["unanswered"], sorted(report["problems"])) == ([], ["hub", "shop"])

"""A hub and a shop behind a router, set up by the last release, are upgraded one after the other."""

import json
import subprocess

import pytest
from daemon_cluster import ATOLL, wait_for
from nat_networks import NEEDS_ROUTERS
from network_scenarios import all_meet, all_train, answers
from released_hub_and_shop import check_all_serve, released_hub_and_shop
from released_sites import released_program
from rounds_faults import view

from agent import __version__
from tests.last_release import LAST_RELEASE

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites():
    with released_hub_and_shop(LAST_RELEASE) as every:
        yield every


def is_upgraded(site):
    return site.get("/1/status")["version"] == __version__


def test_todays_program_lists_the_steps_of_a_running_released_site(sites):
    hub, _ = sites
    done = subprocess.run(
        [*ATOLL, "upgrade", "steps", "--json", "--config", hub.config], capture_output=True, check=False
    )
    assert done.stdout, done.stderr
    steps = {step["key"]: step["is_required"] for step in json.loads(done.stdout)["steps"]}
    of_settings = ("datasets.digits.privacy.secure_sum", "datasets.digits.models", "upgrades.needs_consent")
    of_storage = ("backups.recipients", "backups", "audit.keep_days")
    of_users = ("requests", "tensors", "pushes", "lightgbm", "jobs", "scripts")
    assert steps == dict.fromkeys((*of_settings, *of_storage, *of_users), False)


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


def test_an_upgraded_shop_has_its_model_job_and_audit_log_without_the_hub(sites, job_of_both_releases):
    hub, shop = sites
    job = job_of_both_releases["id"]
    before = view(shop, job)
    hub.stop()
    shop.upgrade()
    assert is_upgraded(shop)
    answers(shop, shop)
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

"""Which new jobs get secure aggregation, and what the authors of the others are told."""

import pytest

from agent.daemon.jobs.default_protection import decide_protection
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import Refused, Unreachable
from agent.foundation.fleet_answers import FleetAnswers

SITES = {
    "d": {"has_data": False, "can_begin": False, "allows_plain": False},  # by default
    "p": {"has_data": True, "can_begin": True, "allows_plain": True},  # allows plain updates
    "o": {"has_data": True, "can_begin": True},  # runs 0.6
    "-": {"has_data": False, "can_begin": False},
    "?": Unreachable("it does not respond"),
}


def decide(sites, **keys):
    found = FleetAnswers()
    for number, site in enumerate(sites, 1):
        found.add(f"site-{number}", SITES[site])
    raw = {"name": "j", "recipe": "mnist-2nn", "dataset": "d", **keys}
    return decide_protection(raw, parse_job_file(raw), found)


@pytest.mark.parametrize("sites", ["ddd", "dpo", "dd?", "???"])
def test_a_job_is_secure_unless_its_sites_allow_plain_updates(sites):
    spec, warning = decide(sites, privacy={"epsilon": 3.0})
    assert (spec.privacy.secure_sum, spec.privacy.epsilon, spec.sites_min, warning) == (True, 3.0, 3, "")


@pytest.mark.parametrize("sites", ["ppp", "po-", "pp?", "--"])
def test_a_job_that_no_site_objects_to_stays_as_it_is_written(sites):
    spec, warning = decide(sites)
    assert (spec.privacy.secure_sum, spec.sites_min, warning) == (False, 2, "")


def test_the_author_learns_that_a_secure_job_waits_for_a_third_site():
    spec, warning = decide("dd-")
    assert spec.privacy.secure_sum
    assert "until three sites have dataset 'd'" in warning
    assert "plain_updates = true" in warning


@pytest.mark.parametrize(
    ("sites", "keys", "why"),
    [
        ("d", {}, "sites_min = 1"),
        ("dp", {}, "takes three sites, and the job can have 2"),
        ("ddd", {"sites_min": 2}, "sites_min is 2"),
        ("ddp", {"update_bits": 8}, "update_bits does not go with secure_sum"),
        ("ddd", {"rule": "median"}, "rule does not go with secure_sum"),
        ("ddd", {"privacy": {"secure_sum": False}}, "has secure_sum = false"),
        ("ddd", {"privacy": {"epsilon": 3.0, "unit": "site"}}, "share the job's noise"),
    ],
)
def test_a_job_that_cannot_be_secure_is_refused_with_the_cause_and_the_setting(sites, keys, why):
    with pytest.raises(Refused, match=r"needs secure aggregation at site-1.*\[training\] plain_updates") as raised:
        decide(sites, **keys)
    assert why in raised.value.why


@pytest.mark.parametrize("sites", ["dpp", "dp?"])
def test_such_a_job_goes_on_with_the_sites_that_allow_it_and_names_the_others(sites):
    spec, warning = decide(sites, update_bits=8)
    assert not spec.privacy.secure_sum
    assert "at site-1, which take no part" in warning

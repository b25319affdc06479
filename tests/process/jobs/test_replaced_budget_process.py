"""A hospital spends a budget for persons, and no machine that takes over its data gets a new one."""

import pytest
from daemon_cluster import Daemon, join, running, that_met, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

ASK = ("dataset", "describe", "visits", "--epsilon", "1", "--range", "age=0,100")
BY_PATIENT = (*ASK, "--group-column", "patient")


def bind(site):
    if site.name != "hub":
        rows = "".join(f"P{row % 400},{20 + row % 40}\n" for row in range(6000))
        (path := site.folder / "visits.csv").write_text(f"patient,age\n{rows}")
        site.configure(
            f'[datasets.visits]\npath = "{path}"\nperson = "patient"\nstatistics = ["age"]\n'
            'privacy = { epsilon_total = 1.05, unit = "person", persons_min = 100 }'
        )


@pytest.fixture(scope="module")
def sites():
    with that_met({"hub": "DE", "hospital": "DE"}, bind) as every:
        yield every


def joined(hub, name):
    (folder := hub.folder / f"for-{name}").mkdir()
    bind(site := Daemon(folder, name))
    join(hub, site)
    return site


def told(hub, text):
    wait_for(lambda: text in hub.cli(*BY_PATIENT, ok=False).stderr, 120, text, [hub])


def test_statistics_must_protect_the_sites_persons(sites):
    hub, hospital = sites
    assert "use --group-column patient" in hub.cli(*ASK, ok=False).stderr
    assert "use --group-column patient" in hub.cli(*ASK, "--group-column", "age", ok=False).stderr
    assert hub.json(*BY_PATIENT)["rows"] == 400
    assert "epsilon 1.00 of 1.05 spent (delta 1e-05) for a person" in hospital.cli("audit", "report").stdout


def test_a_further_hospital_has_a_budget_of_its_own(sites):
    hub = sites[0]
    with running(site := joined(hub, "another")):
        site.start().wait_ready(120)
        wait_for(lambda: hub.json(*BY_PATIENT)["sites"] == ["another"], 120, "it answers", [site])


@pytest.mark.parametrize("name", ["clinic", "hospital"])
def test_the_successor_of_a_revoked_site_waits_for_its_operator_under_any_name(sites, name):
    hub, hospital = sites
    if name == "clinic":
        hospital.stop()
        hub.cli("site", "revoke", "hospital", "--yes")
        hub.stop()
        hub.start().wait_ready(120)
    with running(site := joined(hub, name)):
        site.start().wait_ready(120)
        told(hub, f"{name}: the ledger of dataset 'visits' may be out of date")
        assert "site hospital has spent epsilon 1.00" in site.cli("audit", "report").stdout
        assert site.json("dataset", "confirm", "visits", "--spent", "1", "--for-person")["spent_unit"] == "person"
        told(hub, "its budget is 1.05")


def test_a_machine_that_has_spent_before_the_old_one_was_revoked_waits_too():
    with that_met({"old": "DE"}, bind) as (old,):
        assert "400 persons at" in old.cli(*BY_PATIENT).stdout
        with running(first := joined(old, "first"), second := joined(old, "second")):
            for site in (first, second):
                site.start().wait_ready(120)
                wait_for(lambda site=site: old.json(*BY_PATIENT)["sites"] == [site.name], 120, "it answers", [site])
            old.cli("site", "revoke", "first", "--yes")
            told(old, "second: the ledger of dataset 'visits' may be out of date")
            assert "site first has spent epsilon 1.00" in second.cli("audit", "report").stdout
            assert "NOT CONFIRMED" not in old.cli("audit", "report").stdout
            assert "first has spent epsilon, and nobody" in old.cli("doctor", ok=False).stdout
            assert old.json("site", "retire", "first", "--successor", "second", "--yes")["spent"] == {"visits": 1.0}
            for answer in (("--continues", "first/visits"), ("--other-data",)):
                ledger = second.json("dataset", "confirm", "visits", *answer)
                assert (ledger["spent"], ledger["is_in_doubt"]) == (2.0, False)

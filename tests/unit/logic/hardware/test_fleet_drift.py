"""Sites are compared with their baseline, and with machines of the same model only."""

from pathlib import Path

from agent.drivers.hardware.detect import detect_hardware
from agent.logic.hardware.fleet_drift import differences, read_report

RECORDED = Path(__file__).parents[3] / "recorded"


def reported(site, machine, **changes):
    hardware = detect_hardware(root=RECORDED / machine).summary()
    return read_report(site, {**hardware, "versions": {**hardware["versions"], **changes}})


def test_recorded_machines_differ_as_they_should():
    sites = [
        reported("oslo", "jetson-orin-nx-16g"),
        reported("rome", "jetson-orin-nx-16g"),
        reported("bern", "jetson-orin-nx-16g", kernel="5.10.104-tegra"),
        reported("lyon", "x86-server-l4"),
    ]
    assert (sites[0].profile, sites[0].machine) == (
        "jetson-orin-nx-16g",
        "NVIDIA Jetson Orin NX Engineering Reference Developer Kit",
    )
    assert sites[0].versions["jetson_linux"].startswith("36.")
    usual = sites[0].versions["kernel"]
    assert differences(sites) == {
        "oslo": [],
        "rome": [],
        "bern": [f"kernel is 5.10.104-tegra; 2 of 3 such machines have {usual}"],
        "lyon": [],
    }


def test_what_the_baseline_refuses_is_named():
    drift = [
        {"name": "gpu_driver", "state": "older", "found": "550.1", "expected": "at least 580"},
        {"name": "kernel", "state": "ok", "found": "6.8", "expected": "at least 6.8"},
    ]
    site = read_report("lyon", {"profile": "generic", "drift": drift})
    assert site.profile == "unprofiled"
    assert differences([site]) == {"lyon": ["gpu_driver 550.1 is older; expected is at least 580"]}


def test_older_sites_and_wrong_reports_are_no_error():
    for told in (None, [], {}, {"versions": [1], "drift": {"a": 1}}, {"drift": [1, {}, {"state": 3}]}):
        assert differences([read_report("x", told)]) == {"x": []}

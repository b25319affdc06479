"""What ships besides the code: pins, unit file, scripts."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from agent.daemon.core import lifecycle
from agent.daemon.models import serving_supervisor

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "systemd/atoll.service"
EXPOSURE_MAX = 20
"""Tenths of the exposure that ``systemd-analyze security`` computes."""


def name_of(requirement: str) -> str:
    match = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert match
    return re.sub(r"[-_.]+", "-", match[0]).lower()


def pins() -> dict[str, str]:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = [Requirement(line) for line in lines if line and not line.startswith("#")]
    return {pin.name: str(pin.specifier) for pin in pinned if pin.marker is None or pin.marker.evaluate()}


def project() -> dict[str, object]:
    table = tomllib.loads((ROOT / "pyproject.toml").read_text())
    found = table["project"]
    assert isinstance(found, dict)
    return found


def directives(text: str) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for line in text.splitlines():
        key, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            found.setdefault(key, []).append(value)
    return found


def test_every_dependency_is_pinned() -> None:
    table = project()
    extras = table["optional-dependencies"]
    dependencies = table["dependencies"]
    assert isinstance(extras, dict)
    assert isinstance(dependencies, list)
    wanted = [
        *dependencies,
        *(requirement for extra in extras.values() for requirement in extra),
        "magika",
        "rapidocr-onnxruntime",
        "hatchling",
    ]
    assert {name_of(requirement) for requirement in wanted} - pins().keys() == {table["name"]}, (
        "dev includes the extra test"
    )


def test_both_onnxruntimes_are_pinned_to_one_version() -> None:
    assert pins()["onnxruntime"] == pins()["onnxruntime-gpu"]


def test_the_control_process_needs_no_torch() -> None:
    dependencies = project()["dependencies"]
    assert isinstance(dependencies, list)
    assert "torch" not in {name_of(dependency) for dependency in dependencies}


@pytest.mark.parametrize("script", ["packaging/setup.sh", "packaging/unpack_debian.sh", ".ci/run"])
def test_scripts_are_strict_and_parse(script: str) -> None:
    path = ROOT / script
    assert path.stat().st_mode & 0o111
    assert "\nset -euo pipefail\n" in path.read_text()
    subprocess.run(["bash", "-n", path], check=True)


def test_ci_runs_the_quick_tier_and_then_system_tests() -> None:
    assert (ROOT / ".ci/run").read_text().endswith('\nmake test\nmake ci-system END_AT="$end_at"\n')


def test_the_unit_turns_telemetry_off_and_keeps_what_models_need() -> None:
    unit = directives(UNIT.read_text())
    assert "ORT_DISABLE_TELEMETRY=1" in unit["Environment"]
    assert unit["Type"] == ["notify"]
    # Each of them breaks a site; the unit's comments say what the first two break.
    for harmful in ("ProcSubset", "MemoryDenyWriteExecute", "PrivateUsers"):
        assert harmful not in unit, harmful
    calls = " ".join(unit["SystemCallFilter"])
    assert "~@resources" not in calls
    for needed in ("landlock_create_ruleset", "landlock_restrict_self", "seccomp"):
        assert needed in calls


@pytest.mark.system
def test_files_that_root_made_are_the_agent_s_again_when_the_unit_starts(tmp_path: Path) -> None:
    other = (1, 1) if os.geteuid() == 0 else (os.getuid(), os.getgid())  # only root gives files away
    state, counter = tmp_path / "state", tmp_path / "rapl/intel-rapl:0/energy_uj"
    (state / "identity").mkdir(parents=True)
    (state / "identity/chain.pem").write_text("x")
    (state / "identity/chain.pem").chmod(0o600)
    counter.parent.mkdir(parents=True)
    counter.write_text("1")
    counter.chmod(0o400)
    text = (ROOT / "systemd/tmpfiles.d/atoll.conf").read_text()
    lines = [line for line in text.splitlines() if "/var/lib/atoll" in line or "energy_uj" in line]
    rules = "\n".join(lines).replace("/var/lib/atoll", str(state)).replace("atoll atoll", "{} {}".format(*other))
    rules = rules.replace("/sys/devices/virtual/powercap/intel-rapl", f"{tmp_path}/rapl")
    (tmp_path / "rules").write_text(rules.replace("root atoll", f"{os.geteuid()} {other[1]}") + "\n")
    subprocess.run(["systemd-tmpfiles", "--create", tmp_path / "rules"], check=True)
    for path in (state, state / "identity", state / "identity/chain.pem"):
        assert (path.stat().st_uid, path.stat().st_gid) == other
    assert (state / "identity/chain.pem").stat().st_mode & 0o777 == 0o600
    assert (counter.stat().st_gid, counter.stat().st_mode & 0o777) == (other[1], 0o440)


@pytest.mark.parametrize("drop_in", [None, "gpu.conf", "jetson.conf"])
@pytest.mark.system
def test_the_unit_is_valid_and_little_exposed(tmp_path: Path, drop_in: str | None) -> None:
    analyze = shutil.which("systemd-analyze")
    assert analyze, "systemd-analyze is missing; make test-system installs it"
    units = tmp_path / "etc/systemd/system"
    units.mkdir(parents=True)
    shutil.copy(UNIT, units)
    for target in ("network.target", "sysinit.target", "basic.target", "shutdown.target"):
        (units / target).write_text("[Unit]\nDescription=stand-in\n")
    for name in ("opt/atoll/bin/atoll", "usr/bin/systemd-tmpfiles", "usr/bin/nvidia-modprobe", "usr/bin/nvidia-smi"):
        program = tmp_path / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
    if drop_in:
        (units / "atoll.service.d").mkdir()
        shutil.copy(ROOT / "systemd" / drop_in, units / "atoll.service.d")
    for command in (
        [analyze, "verify", "--man=no", f"--root={tmp_path}", "atoll.service"],
        [analyze, "security", "--offline=true", f"--root={tmp_path}", f"--threshold={EXPOSURE_MAX}", "atoll.service"],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_gpu_drop_in_makes_the_devices_of_both_drivers() -> None:
    """``nvidia-modprobe`` makes the devices of the UVM driver with ``-u``, and those of the GPUs only without."""
    drop_in = directives((ROOT / "systemd/gpu.conf").read_text())
    calls = [command.split()[1:] for command in drop_in["ExecStartPre"] if "nvidia-modprobe" in command]
    made = {("-u" in call, minor) for call in calls for minor in call if minor.isdigit()}
    assert made == {(False, "0"), (False, "255"), (True, "0")}
    assert drop_in["DeviceAllow"] == ["char-nvidia* rwm"]
    assert "AF_UNIX" in directives(UNIT.read_text())["RestrictAddressFamilies"][0].split()


def test_systemd_waits_until_a_site_has_answered_what_had_begun() -> None:
    limit_s = float(directives(UNIT.read_text())["TimeoutStopSec"][0].removesuffix("s"))
    assert limit_s == lifecycle.STOP_S_MAX
    assert limit_s > lifecycle.REQUESTS_S_MAX + serving_supervisor.GATEWAY_END_S + lifecycle.STOP_TIMEOUT_S

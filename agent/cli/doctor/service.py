"""Checks of the service: that its programs load, that systemd has not given up on it, that it did not fail.

The site's own checks are made as the user that runs the agent: what root can read says little.
"""

import filecmp
import importlib
import json
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agent.cli.doctor.findings import Finding, fine, guarded, not_measured, problem, read_findings
from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.last_failure_file import read_failure
from agent.cli.shared.output import abridged
from agent.cli.shared.service_user import account_of, service_user
from agent.cli.shared.unexpected_errors import INSTALL_AGAIN
from agent.config.settings import SiteSettings
from agent.drivers.system.feature_registry import FeatureError
from agent.drivers.system.installer_files import ROOT_CERTIFICATE, why_fixed
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.foundation.errors import Malformed
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.answers.health import Checks

UNIT = "atoll.service"
PROGRAMS = ("agent.daemon.run", "agent.drivers.mesh.mdns", "agent.gateway.__main__", "agent.gateway.grpc.service")
"""What the agent consists of, beside the workers, whose packages are checked by name."""
SYSTEMD = Path("/run/systemd/system")
"""This folder exists if systemd runs this machine (sd_booted(3))."""
COMMAND_TIMEOUT_S = 5.0
DOCTOR_TIMEOUT_S = 120.0
"""A small machine needs half a minute to load everything."""
RESTARTS_MANY = 3
FLOORS_SHOWN = 8
JOURNAL_LINES = "3"
_HIDING_SETTINGS = {
    **dict.fromkeys(("/home", "/root", "/run/user"), "ProtectHome"),
    **dict.fromkeys(("/tmp", "/var/tmp"), "PrivateTmp"),  # noqa: S108 - only compared
}


@dataclass(frozen=True, slots=True)
class Unit:
    """What systemd says of the agent's unit."""

    state: str
    """Such as ``active/running`` or ``activating/auto-restart``."""
    restarts: int
    result: str
    program: Path | None
    """The file that it starts."""


def service_findings(settings: SiteSettings, *, is_running: bool) -> Iterator[Finding]:
    """Every finding about the service; ``is_running``: its agent answers."""
    yield guarded("programs", _programs)
    unit = _unit()
    if unit is not None:
        yield guarded("service", partial(service, unit, is_running=is_running))
    elif SYSTEMD.exists() and not _output("systemctl", "show", UNIT, "--property=LoadState"):
        yield guarded("service", partial(not_measured, "systemctl does not respond"))
    if not why_fixed(Path(sys.prefix)):
        yield guarded("upgrades", partial(_upgrades, settings, DEFAULT_CONFIG))
        yield guarded("consent to upgrades", partial(_consent, settings))
    if not is_running:
        yield guarded("last run", partial(_last_run, settings))


def _upgrades(settings: SiteSettings, config: Path) -> Finding:
    """Whether root can check who has signed a version."""
    own, known = settings.identity_dir / ROOT_CERTIFICATE, config.with_name(ROOT_CERTIFICATE)
    if own.exists() and not (known.exists() and filecmp.cmp(own, known, shallow=False)):
        return problem(
            f"{known} is not the cluster's root certificate, so upgrades are not installed here",
            f"as root: install -m 644 {own} {known}",
        )
    return fine("the installer can verify who signed an upgrade")


def _consent(settings: SiteSettings) -> Finding:
    """Whether admins can run programs as root here, and so get around the minimum privacy levels of datasets."""
    if settings.upgrades.needs_consent:
        return fine("the installer takes only the package that this site's file names")
    allowed = "any admin can install a release that runs as root, as this site's file allows"
    floors = [name for name, dataset in settings.datasets.items() if dataset.privacy != MinimumPrivacy()]
    if not floors:
        return fine(allowed)
    return fine(
        f"{allowed}, and so get around the minimum privacy level of {abridged(floors, FLOORS_SHOWN)}",
        f"unless you trust all admins that far, set needs_consent = true in [upgrades] of {DEFAULT_CONFIG},"
        " and run `atoll reload`: see docs/operate/upgrade.md",
    )


def as_service_user(settings: SiteSettings, config: Path, *options: str) -> tuple[list[Finding], bool]:
    """As root, run the doctor as the agent's user; return the findings, and whether they are complete.

    The list is empty if this is the agent's user. If that user cannot run the doctor, this is the only
    finding, and the caller has to run the checks.
    """
    if os.geteuid() != 0 or (user := service_user(settings, config)) is None:
        return [], False
    uid, gid = user
    name, _, groups = account_of(uid, gid)
    unit = _unit()
    program = unit.program if unit is not None else None
    start = module_command("agent.cli") if program is None else (str(program),)
    command = [*start, "doctor", *options, "--json", "--config", str(config.absolute())]
    done = run_process(command, DOCTOR_TIMEOUT_S, user=uid, group=gid, extra_groups=groups, cwd="/")
    try:
        found = read_findings(Checks.read(json.loads(done.output)))
    except (ValueError, TypeError, AttributeError, Malformed) as error:
        return [
            Finding(
                "user",
                ok=False,
                evidence=f"{name}, who runs the agent, cannot run {start[0]}: {done.reason or error}",
                mend="install the agent where that user may read it, such as /opt/atoll",
            )
        ], False
    return [Finding("user", ok=True, evidence=f"checked as {name}, who runs the agent"), *found], True


def unit_of(shown: Mapping[str, str]) -> Unit | None:
    """The unit by the properties of ``systemctl show``; None if there is none."""
    if shown.get("LoadState") != "loaded":
        return None
    restarts = shown.get("NRestarts", "")
    _, _, rest = shown.get("ExecStart", "").partition("path=")
    path = rest.partition(" ;")[0].strip()
    return Unit(
        f"{shown.get('ActiveState', '')}/{shown.get('SubState', '')}",
        int(restarts) if restarts.isdecimal() else 0,
        shown.get("Result", ""),
        Path(path) if path else None,
    )


def service(unit: Unit, *, is_running: bool) -> Finding:
    """Whether systemd keeps the agent running, or only keeps trying."""
    evidence = f"{UNIT} is {unit.state}, restarted {unit.restarts} times"
    if unit.program is not None and not unit.program.exists():
        return problem(
            f"{UNIT} starts {unit.program}, which does not exist",
            f"install the agent there, or name its program in ExecStart= (systemctl edit {UNIT})",
        )
    is_failing = unit.state.startswith("failed") or unit.state.endswith("auto-restart")
    if is_failing or (unit.restarts >= RESTARTS_MANY and not is_running):
        journal = _journal()
        return problem(
            f"{evidence}, last result {unit.result or 'unknown'}{': ' if journal else ''}{journal}",
            f"journalctl -u {UNIT} -e shows why it exits",
        )
    return fine(evidence)


def _programs() -> Finding:
    for name in PROGRAMS:
        try:
            importlib.import_module(name)
        except ImportError as error:
            return problem(f"{name} does not load: {error}", INSTALL_AGAIN)
    from agent.daemon.upgrades.import_check import import_features  # noqa: PLC0415 - a part of what is checked

    try:
        import_features()
    except ImportError as error:
        return problem(f"{PROGRAMS[0]} does not load: {error}", INSTALL_AGAIN)
    except FeatureError as error:
        return problem(f"{error.what}; {error.why}", error.mend)
    return fine("all of them load")


def _last_run(settings: SiteSettings) -> Finding:
    if failure := read_failure(settings):
        return problem(failure, "fix that, then check with `atoll run`")
    if settings.admin_socket.exists():
        return problem(
            f"the agent ended without being stopped: it left {settings.admin_socket} behind",
            "it crashed, was killed or lost power: see its log and `dmesg`, then start it again",
        )
    return fine("it was stopped cleanly, or was never started")


def _unit() -> Unit | None:
    if not SYSTEMD.exists():
        return None
    keys = "LoadState,ActiveState,SubState,NRestarts,Result,ExecStart"
    lines = _output("systemctl", "show", UNIT, f"--property={keys}").splitlines()
    return unit_of({key: value for key, _, value in (line.partition("=") for line in lines)})


def may_open_low_ports() -> bool:
    """Whether the agent's unit lets it listen at ports below 1024."""
    shown = "--property=AmbientCapabilities"
    return SYSTEMD.exists() and "cap_net_bind_service" in _output("systemctl", "show", UNIT, shown)


def allowed_namespaces() -> set[str] | None:
    """The kinds of namespaces that the agent's unit lets it make; None if no unit limits them."""
    if _unit() is None:
        return None
    shown = _output("systemctl", "show", UNIT, "--value", "--property=RestrictNamespaces").split()
    return None if shown == ["no"] else set(shown) - {"yes"}


def is_hidden_from_unit(path: Path) -> bool:
    """Whether the agent's unit has other, empty folders where this path is."""
    return _unit() is not None and any(
        path.is_relative_to(folder)
        and _output("systemctl", "show", UNIT, "--value", f"--property={setting}").strip() in ("yes", "tmpfs")
        for folder, setting in _HIDING_SETTINGS.items()
    )


def lacks_launcher_drop_in(folder: Path) -> bool:
    """Whether the agent's unit keeps it from writing to ``folder``, or from cleaning up after it is killed."""
    if _unit() is None:
        return False
    paths, mode = (
        _output("systemctl", "show", UNIT, "--value", f"--property={property_name}")
        for property_name in ("ReadWritePaths", "KillMode")
    )
    return mode.strip() != "process" or not any(folder.is_relative_to(path.lstrip("-+")) for path in paths.split())


def _journal() -> str:
    lines = _output("journalctl", "-u", UNIT, "-n", JOURNAL_LINES, "-o", "cat", "--no-pager")
    return " / ".join(line.strip() for line in lines.splitlines())[-400:]


def _output(program: str, *arguments: str) -> str:
    done = run_process([program, *arguments], COMMAND_TIMEOUT_S)
    return "" if done.failure else done.text

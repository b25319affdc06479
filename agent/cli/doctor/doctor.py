"""``atoll doctor``: what is wrong with this machine or site, and how to fix it.

It works with the agent down, offline, before the machine is a site, and with packages missing; with
the agent up it adds what only the agent knows.
"""

import argparse
import os
from dataclasses import replace
from pathlib import Path

from agent import __version__
from agent.cli.doctor.findings import Finding, failed_with, not_measured, read_findings
from agent.cli.doctor.machine import machine_findings
from agent.cli.doctor.summary import find_next_step, one_line, summarize
from agent.cli.shared.config_lookup import admin_client, config_path, effective_settings, own_config, settings
from agent.cli.shared.local_site_folder import LOCAL
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.unexpected_errors import INSTALL_AGAIN
from agent.foundation.errors import AtollError, ConfigError, Unreachable, UsageError
from agent.wire.answers.health import Checks
from agent.wire.answers.status import Status

FOR_CLUSTERS = ("only admin key", "backups")
"""Checks whose advice does not apply to a lone site of ``atoll serve``, which nobody relies on."""


def doctor(args: argparse.Namespace) -> int:
    """Print every finding; 1 if there is a problem; advice does not count."""
    if args.gpu:
        return _gpu(args)
    if args.report is not None:
        raise UsageError("--report does nothing without --gpu", mend="add --gpu, or run atoll support-bundle")
    if args.shareable and args.site is not None:
        raise UsageError("--shareable checks only this site", mend="run `atoll doctor --shareable` at that site")
    if args.shareable:
        return _print(shareable_checks(args), args)
    return _print(run_checks(args) if args.site is None else _of_other_site(args), args)


def _gpu(args: argparse.Namespace) -> int:
    if args.site is not None:
        raise UsageError("--gpu tests only this machine", mend="run `atoll doctor --gpu` at that site")
    from agent.cli.doctor.gpu.check import check_gpu  # noqa: PLC0415 - a package may be missing

    findings, report = check_gpu(args)
    status = _print(findings, args, report=str(report))
    if not args.json:
        print(f"The report is in {report}. It has no keys and none of your data or models. Nothing was sent.")
    return status


def _print(findings: list[Finding], args: argparse.Namespace, **more: str) -> int:
    """``more``: further keys for ``--json``."""
    problems = [finding for finding in findings if not finding.ok]
    if args.json:
        print_json({"checks": [finding.as_json() for finding in findings], "next": find_next_step(findings), **more})
        return 1 if problems else 0
    for finding in findings:
        if args.problems and finding.ok and not finding.mend:
            continue
        print(f"{finding.word:7}  {clean(finding.check)}: {one_line(finding.evidence)}")
        if finding.mend:
            print(f"         try: {one_line(finding.mend)}")
    print("", *summarize(findings), sep="\n")
    return 1 if problems else 0


def shareable_checks(args: argparse.Namespace) -> list[Finding]:
    """The findings that anyone may read."""
    return [*map(_without_data, run_checks(args, is_for_anyone=True))]


def _without_data(finding: Finding) -> Finding:
    """Remove the journal's last lines, and what the check of a data set quotes: cells, columns and files."""
    if finding.check == "service":
        return replace(finding, evidence=finding.evidence.partition(": ")[0])
    if not finding.check.startswith("dataset "):
        return finding
    evidence = "it can be read" if finding.ok else "jobs cannot use it"
    if not finding.is_measured:
        evidence = "it was not read to the end"
    return replace(finding, evidence=evidence, mend=finding.mend and "run `atoll doctor` at the site")


def run_checks(args: argparse.Namespace, *, is_for_anyone: bool = False) -> list[Finding]:
    """All findings, each check made independently of the others."""
    findings: list[Finding] = []
    try:
        from agent.cli.doctor.service import as_service_user  # noqa: PLC0415 - a package may be missing

        findings, is_done = as_service_user(settings(args), config_path(args), *["--shareable"] * is_for_anyone)
        if is_done:
            return findings
    except (AtollError, ImportError, OSError):
        pass  # the checks below find and report it
    findings += machine_findings(has_data=_has_data(args))
    agent, answered = _agent(args, "?for=anyone" * is_for_anyone)
    try:
        found = effective_settings(args)
        findings.append(Finding("settings", ok=True, evidence="all keys are valid"))
        if closed := _closed_folder(found.state_dir):
            return [*findings, closed]
        from agent.cli.doctor.service import service_findings  # noqa: PLC0415 - the same
        from agent.cli.doctor.site_offline import site_findings  # noqa: PLC0415 - needs psutil

        findings.extend(service_findings(found, is_running=answered))
        findings.extend(site_findings(found, is_running=answered, config=own_config(args)))
    except ConfigError as error:
        findings.append(failed_with("settings", error))
    except ImportError as error:
        findings.append(Finding("installation", ok=False, evidence=str(error), mend=INSTALL_AGAIN))
    findings.extend(agent)
    return findings


def _has_data(args: argparse.Namespace) -> bool:
    try:
        return bool(effective_settings(args).datasets)
    except (AtollError, ImportError, OSError):
        return False


def _closed_folder(folder: Path) -> Finding | None:
    """The only finding if this user may not read the state folder: all checks would fail, even at a healthy site."""
    if not os.path.isdir(folder) or os.access(folder, os.R_OK | os.X_OK):  # noqa: PTH112 - never raises
        return None
    return Finding(
        "state folder",
        ok=False,
        evidence=f"this user may not read {folder}, so the site is not checked",
        mend=f"run `sudo atoll doctor`; if that fails too, make the agent's user the owner: chown -R atoll {folder}",
        is_measured=False,
    )


def _of_other_site(args: argparse.Namespace) -> list[Finding]:
    """The findings of another site's agent; only a doctor that runs there checks its machine."""
    from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - a package may be missing
    from agent.wire.questions import DOCTOR, NOTHING  # noqa: PLC0415

    checks = SiteAsker(args, args.site).ask(DOCTOR, NOTHING)
    machine = not_measured("its machine, files and datasets are checked only by `atoll doctor` at that site")
    return [*read_findings(checks), replace(machine, check="machine")]


def _agent(args: argparse.Namespace, query: str) -> tuple[list[Finding], bool]:
    """What the agent says of itself, and whether it answered."""
    try:
        client = admin_client(args)
        status = Status.read(client.get(f"/1/status{query}"))
        checks = read_findings(Checks.read(client.get(f"/1/doctor{query}")))
    except Unreachable as error:
        # No problem: the doctor is also for a machine that is not started yet.
        return [
            Finding("agent", ok=True, evidence=f"{error.what}: {error.why}", mend=error.mend, is_measured=False)
        ], False
    except (AtollError, ImportError) as error:
        return [Finding("agent", ok=False, evidence=str(error), mend="")], False
    is_well = status.state in ("ready", "draining")
    agent = Finding(
        "agent",
        ok=is_well,
        evidence=f"{status.state}, version {status.version}" + "".join(f"; {reason}" for reason in status.reasons),
        mend="" if is_well else "`atoll peers --why` shows what was tried",
    )
    if status.jurisdiction == LOCAL and status.members.alive == 1:
        checks = [replace(check, mend="") if check.ok and check.check in FOR_CLUSTERS else check for check in checks]
    return [agent, *_version(status.version), *checks], True


def _version(running: str) -> list[Finding]:
    """Advice if the agent was not restarted since another version was installed."""
    if running == __version__:
        return []
    evidence = f"the agent runs version {running}, but {__version__} is installed"
    return [Finding("version", ok=True, evidence=evidence, mend="restart it: systemctl restart atoll")]

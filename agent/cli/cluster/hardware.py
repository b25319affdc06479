"""``atoll hw``: what this machine is, and how the firmware and drivers of all sites differ."""

import argparse

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.config_lookup import admin_client, effective_settings
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, format_site_note, print_json, print_table
from agent.cli.shared.site_queries import list_members
from agent.config.sections.site import HardwareSection
from agent.drivers.hardware.detect import judge_facts, read_machine
from agent.logic.hardware.facts import source_of
from agent.logic.hardware.fleet_drift import UNPROFILED, differences, read_report
from agent.logic.hardware.machine_type_profiles import GENERIC
from agent.logic.hardware.runtime_settings import Hardware
from agent.wire.answers.status import Report
from agent.wire.questions import NOTHING, REPORT

SHOWN_CHARS_MAX = 100
"""Lists such as CPU flags are cut; ``--json`` has them whole."""


def hardware(args: argparse.Namespace) -> int:
    """Print what this machine is, or with ``drift`` the versions of its firmware and drivers."""
    if args.fleet:
        return _fleet(args)
    is_default = args.config is None and not DEFAULT_CONFIG.exists()
    part = HardwareSection() if is_default else effective_settings(args).hardware
    facts, findings = read_machine()
    found = judge_facts(facts, findings, part.profile, part.profiles_dir)
    if args.drift:
        return _drift(args, found)
    rows = [(name, value, source_of(name)) for name, value in sorted(facts.values.items())]
    if args.json:
        listed = [{"name": name, "value": value, "source": source} for name, value, source in rows]
        print_json(found.summary() | {"facts": listed})
        return 0
    name = UNPROFILED if found.profile == GENERIC else found.profile
    print(f"profile   {clean(name)}: {clean(found.title)}")
    print(f"because   {clean(found.why)}")
    for finding in found.findings:
        print(f"note      {clean(finding)}")
    print()
    print_table(
        ("fact", "value", "read from"),
        [(name, clean(value)[:SHOWN_CHARS_MAX], source) for name, value, source in rows],
        nothing="Nothing is known about this machine.",
    )
    return 0


def _drift(args: argparse.Namespace, found: Hardware) -> int:
    if args.json:
        print_json({"drift": found.summary().drift, "versions": dict(found.versions)})
        return 0
    judged = {drift.name: drift for drift in found.drift}
    rows = [
        (name, version, judged[name].expected, judged[name].state) if name in judged else (name, version, None, None)
        for name, version in found.versions.items()
    ]
    print_table(("name", "found", "expected", "state"), rows, nothing="No version is known.")
    return 0


def _fleet(args: argparse.Namespace) -> int:
    client = admin_client(args)
    names = [member.name for member in list_members(client)]
    found = client.ask_fleet(names, REPORT, NOTHING)
    sites = [read_report(name, Report.read(answer).hardware) for name, answer in found.answers.items()]
    notes = differences(sites)
    problems = found.describe_failures()
    if args.json:
        rows = [
            {
                "site": site.site,
                "machine": site.machine,
                "profile": site.profile,
                "versions": dict(site.versions),
                "differences": notes[site.site],
            }
            for site in sites
        ]
        print_json({"sites": rows, "silent": problems, "unanswered": found.list_unanswered()})
        return conclude_report(found.list_unanswered())
    columns = sorted({name for site in sites for name in site.versions})
    print_table(
        ("site", "machine", "profile", *(clean(name.replace("_", " ")) for name in columns)),
        [(site.site, site.machine, site.profile, *(site.versions.get(name) for name in columns)) for site in sites],
        nothing="No site responds.",
    )
    for name, texts in notes.items():
        for text in texts:
            print(f"{clean(name)}: {clean(text)}")
    for name, problem in problems.items():
        print(format_site_note(name, problem))
    return conclude_report(found.list_unanswered())

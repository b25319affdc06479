"""``atoll limits``: how much is left of the rates and quotas of applications."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.features.applications.logic.answers import LimitList

COLUMNS = ("application", "limit", "size", "used", "held", "left", "renewed", "coordinator")


def limits(args: argparse.Namespace) -> int:
    """Print a row for each limit; 1 if the figures of an application are missing or may be too low."""
    answer = LimitList.read(admin_client(args).get("/1/limits", application=args.application or ""))
    applications = answer.applications
    lacking = [application for application in applications if application.problem]
    if args.json:
        print_json(answer)
        return conclude_report(also_lacks=(application.application for application in lacking))

    rows = []
    for application in applications:
        for key, limit in application.limits.items():
            figures = [f"{figure:,}" for figure in (limit.limit, limit.used, limit.held, limit.remaining)]
            renewed = limit.resets_at and utc(limit.resets_at)
            rows.append((application.application, key, *figures, renewed, application.coordinator))
    if rows or not lacking:
        nothing = "No application has limits; docs/operate/limits.md shows how to set them."
        print_table(COLUMNS, rows, nothing=nothing, optional=("coordinator", "held", "renewed"))
    for application in lacking:
        print(f"{clean(application.application)}: {clean(application.problem)}")
    return conclude_report(also_lacks=(application.application for application in lacking))

"""Explains in the reports of comparisons why a site has returned to an earlier version.

The control process makes the return. The reason is noted beforehand, because later labels change the loss account.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from agent.wire.membership_records import Comparison

_CAUSE: Final = "return_cause"
"""In the report of a previous version, from when a return is due until it has happened."""


def note_cause(report: dict[str, Any], account: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the report of a previous version, with the reason to return to it if there is one now."""
    if report["verdict"] == Comparison.BETTER:
        return report | {_CAUSE: f"version {report['version']} proved better after the switch"}
    versions = report["model"], report["version"], report["served"]
    if account and account["must_return"] and (account["model"], account["first"], account["served"]) == versions:
        return report | {_CAUSE: f"the loss budget of {account['budget']:g} points was spent"}
    return report


def explain_return(reports: Sequence[dict[str, Any]], serving: Collection[str]) -> list[dict[str, Any]]:
    """Return the reports, the newest first. If the previous version serves again, those of both versions say why."""
    previous = next((report for report in reports if report.get("is_previous")), {})
    if _CAUSE not in previous or f"{previous['model']}:{previous['version']}" not in serving:
        return [*reports]
    model, left = previous["model"], previous["served"]
    text = f"the site has returned from version {left} to version {previous['version']}, because {previous[_CAUSE]}"
    accepted = (
        report for report in reports if report["verdict"] == Comparison.BETTER and not report.get("is_previous")
    )
    switch = next((report for report in accepted if (report["model"], report["version"]) == (model, left)), None)
    return [_add_reason(report, text) if report is previous or report is switch else report for report in reports]


def _add_reason(report: Mapping[str, Any], text: str) -> dict[str, Any]:
    others = {key: value for key, value in report.items() if key != _CAUSE}
    return others | {"reason": "; ".join(filter(None, (report.get("reason"), text)))}

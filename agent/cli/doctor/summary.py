"""The last lines of ``atoll doctor``: what it has found, and what to do next."""

from collections.abc import Sequence

from agent.cli.doctor.findings import Finding
from agent.cli.shared.output import abridged, clean

NAMES_SHOWN_MAX = 8
NO_ACTION = "nothing needs to change"
"""Begins the advice about what is usual, such as a router."""
PRESSING = ("quota", "disk space")
"""Checks whose advice means that requests fail, or soon will."""


def summarize(findings: Sequence[Finding]) -> list[str]:
    """Return the counts, the names of the checks that need attention, and the next step."""
    problems = [finding for finding in findings if not finding.ok]
    advice = [finding for finding in findings if finding.word == "advice"]
    counts = (
        f"{len(problems)} problem{'s' * (len(problems) != 1)}, {len(advice)} piece{'s' * (len(advice) != 1)} of advice"
    )
    if unmeasured := sum(not finding.is_measured for finding in findings):
        counts += f", {unmeasured} not measured"
    lines = [f"{len(findings)} checks: {counts}"]
    for title, found in (("problems", problems), ("advice", advice)):
        if names := [*dict.fromkeys(finding.check for finding in found)]:
            lines.append(f"{title:8}  {abridged(names, NAMES_SHOWN_MAX)}")
    return [*lines, f"next      {one_line(find_next_step(findings))}"]


def find_next_step(findings: Sequence[Finding]) -> str:
    """Return the fix of the first problem, since later ones often follow from it; else a start; else advice."""
    if problems := [finding for finding in findings if not finding.ok]:
        first = next((finding for finding in problems if finding.mend), None)
        if first is None:
            return f"read what the check of the {problems[0].check} says; `atoll support-bundle` collects the details"
        return f"{first.check}: {first.mend}"
    if stopped := next((finding for finding in findings if finding.check == "agent" and finding.mend), None):
        return f"the agent was not checked, because it does not respond: {stopped.mend}"
    advice = [finding for finding in findings if finding.word == "advice" and not finding.mend.startswith(NO_ACTION)]
    if first := next((finding for finding in advice if finding.check in PRESSING), None):
        return f"{first.check}: {first.evidence}; {first.mend}"
    if advice:
        return f"no problem was found; when you have time, {advice[0].check}: {advice[0].mend}"
    return "no problem was found, and there is nothing to do"


def one_line(text: str) -> str:
    """Return printable text with semicolons in place of line breaks."""
    return "; ".join(map(clean, text.split("\n")))

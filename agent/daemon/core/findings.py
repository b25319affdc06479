"""What a feature says about its own health. ``atoll doctor``, ``atoll status``, the web UI and alerts all read it."""

import re
from collections.abc import Callable, Iterable, Sequence
from enum import Flag, auto
from typing import Any, Literal, TypeAlias

from agent.foundation.check_result import CheckResult
from agent.foundation.frozen_struct import Struct
from agent.wire.origin import Origin

Severity: TypeAlias = Literal["ok", "not_measured", "advice", "problem"]
"""Advice is about something that works, but not as the operator intended."""
Scope: TypeAlias = Literal["site", "models", "cluster", "elsewhere"]
"""Who sends the alert. ``site``: this site. ``models``: this site, in one message for all its models. ``cluster``:
all sites find the same, and one of them sends it. ``elsewhere``: another site that finds the same."""

_CLAUSE_END = re.compile(r"[:;,] ")


class Audience(Flag):
    """Where a finding appears. Only the doctor shows findings that are ok or not measured."""

    DOCTOR = auto()
    STATUS = auto()
    """The reasons in ``atoll status``, and in the site's report, which the web UI shows to every member."""
    ALERTS = auto()
    ALL = DOCTOR | STATUS | ALERTS


class Finding(Struct):
    """The result of one check."""

    code: str
    """Names the check, in lower case with hyphens, and never changes."""
    severity: Severity
    evidence: str
    """What was seen, so that a person can judge it too."""
    remedy: str = ""
    """Not shown if the finding is ok."""
    scope: Scope = "site"
    readers: Audience = Audience.ALL
    title: str = ""
    """What the doctor calls the check, if not by its code."""
    reasons: Sequence[str] = ()
    """What the status says, if not the evidence."""
    needs_ready: bool = False
    """The status omits the finding while the site is starting, isolated or draining."""
    alert_key: str = ""
    """Distinguishes the alerts of findings that have the same name; empty: the name is the key.

    With a key, the alert's text is only the evidence.
    """
    fleet_problem: str = ""
    """If the problem is the fleet's, a sentence that is the same at all sites. The web UI shows it once."""
    origins: tuple[Origin, ...] = ()
    """The data on which the finding depends, if not all that its feature derives from."""
    quote: str = ""
    """Follows the evidence for the site's operator alone, because it may repeat data."""

    @property
    def needs_attention(self) -> bool:
        """Whether it becomes an alert, and a reason in the status."""
        return self.severity in ("advice", "problem")

    @property
    def result(self) -> CheckResult:
        """Advice counts as passed."""
        if self.severity == "not_measured":
            return CheckResult.NOT_MEASURED
        return CheckResult.FAILED if self.severity == "problem" else CheckResult.PASSED

    @property
    def name(self) -> str:
        """What the doctor prints."""
        return self.title or self.code.replace("-", " ")


Check: TypeAlias = Callable[[], Iterable[Finding]]
"""A function that returns its current findings without any I/O."""


def problem_if(condition: object) -> Severity:
    """The severity of a check that either passes or fails."""
    return "problem" if condition else "ok"


def for_each(code: str, severity: Severity, sentences: Iterable[str], remedy: str = "", **more: Any) -> list[Finding]:
    """Return a finding, and so an alert, for each sentence.

    A sentence's first clause identifies its alert, so that clause must not change while the problem lasts.
    """
    name = code.replace("-", " ")
    return [
        Finding(code, severity, text, remedy, alert_key=f"{name} {_CLAUSE_END.split(text)[0]}", **more)
        for text in sentences
    ]


def in_order(findings: Iterable[Finding], codes: Sequence[str]) -> list[Finding]:
    """Sort by ``codes``; findings with other codes follow in the order in which they came."""
    places = {code: place for place, code in enumerate(codes)}
    return sorted(findings, key=lambda finding: places.get(finding.code, len(places)))

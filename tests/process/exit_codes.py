"""Tells a command that has failed from a report that lacks a site, as many tests stop sites on purpose."""

from collections.abc import Sequence
from subprocess import CompletedProcess

from agent.cli.shared.incomplete_reports import INCOMPLETE

BILLED = {"usage", "limits", "counts"}
"""Tests expect these reports to be complete, unless they say otherwise."""


def has_succeeded(arguments: Sequence[object], done: CompletedProcess[str]) -> bool:
    is_incomplete = done.returncode == 1 and INCOMPLETE in done.stderr and BILLED.isdisjoint(map(str, arguments[:2]))
    return done.returncode == 0 or is_incomplete

"""Ends every report about several sites, so that neither a person nor a script takes a part for the whole."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from agent.cli.shared.output import abridged
from agent.cli.shared.reporting import note

if TYPE_CHECKING:  # most commands need no dataclasses
    from agent.foundation.fleet_answers import Unanswered

INCOMPLETE: Final = "atoll: INCOMPLETE"
NAMES_SHOWN_MAX: Final = 8


def conclude_report(unanswered: Iterable["Unanswered"] = (), *, also_lacks: Iterable[str] = ()) -> int:
    """Say on standard error what the report lacks, if anything, and return the exit code.

    ``also_lacks``: the sites or applications that are incomplete for other reasons.
    """
    lacking = sorted({*(site for group in unanswered for site in group.sites), *also_lacks})
    if lacking:
        note(f"{INCOMPLETE}: this report lacks all or part of {abridged(lacking, NAMES_SHOWN_MAX)}")
    return int(bool(lacking))

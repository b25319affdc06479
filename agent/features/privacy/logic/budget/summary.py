"""What a ledger needs to continue on another machine: its total cost, without the accounts of single jobs."""

from dataclasses import dataclass
from typing import Annotated

from agent.features.privacy.logic.budget.ledger import Costs, Text
from agent.wire.messagepack_codec import AtMost

RELATED_MAX = 4096
"""Ledgers of other machines that one ledger has answered for; witnesses know no more."""


@dataclass(frozen=True, slots=True)
class Spending:
    """The epsilon of another ledger, whose key is ``MACHINE/DATASET``."""

    key: Text
    epsilon: float


@dataclass(frozen=True, slots=True)
class LedgerSummary:
    """One data set's ledger at one moment."""

    dataset: Text
    spent: Costs
    epsilon: float
    """What ``spent`` amounts to at the data set's delta."""
    group_column: Text
    """The column of the persons that all charges protect; empty: only rows."""
    is_complete: bool
    """Whether the ledger was known to lack no release."""
    closed_s: float
    """Jobs that were submitted before this Unix time get nothing more."""
    source: Annotated[str, AtMost(1 << 20)]
    answered: Annotated[tuple[Spending, ...], AtMost(RELATED_MAX)]
    inherited: Annotated[tuple[Spending, ...], AtMost(RELATED_MAX)]
    is_other_data: bool
    budget: float = 0.0
    """The data set's ``epsilon_total``; 0 if it has none."""

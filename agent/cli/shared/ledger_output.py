"""What commands of the core print of privacy ledgers."""

from collections.abc import Sequence

from agent.cli.shared.client import Json


class LedgerOutput:
    """A feature declares a subclass under ``parts``; without one, nothing is printed."""

    def print_ledgers(self, ledgers: Sequence[Json]) -> None:
        """Print a site's ledgers."""

    def print_budget(self, ledger: Json) -> None:
        """Print the budget of one of them."""

    def print_accounts_of_job(self, privacy: Json | None) -> None:
        """Print what each site has given a job."""

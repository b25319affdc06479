"""What commands of the core print of privacy ledgers."""

from collections.abc import Sequence

from agent.wire.answers.privacy import JobProtection, LedgerReport


class LedgerOutput:
    """A feature declares a subclass under ``parts``; without one, nothing is printed."""

    def print_ledgers(self, ledgers: Sequence[LedgerReport]) -> None:
        """Print a site's ledgers."""

    def print_budget(self, ledger: LedgerReport) -> None:
        """Print the budget of one of them."""

    def print_accounts_of_job(self, privacy: JobProtection | None) -> None:
        """Print what each site has given a job."""

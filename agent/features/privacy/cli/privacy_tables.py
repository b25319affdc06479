"""Prints what has left data sets, under which protection, and the budget that remains."""

from collections.abc import Iterator, Sequence

from agent.cli.shared.ledger_output import LedgerOutput
from agent.cli.shared.output import clean, print_table, print_unanswered, utc
from agent.wire.answers.privacy import AccountRow, JobProtection, LedgerReport, SiteAccount


class LedgerTables(LedgerOutput):
    """The ledgers in ``atoll audit report`` and ``atoll job show``."""

    def print_ledgers(self, ledgers: Sequence[LedgerReport]) -> None:
        """Print this site's ledgers, without those that have nothing to say."""
        for ledger in ledgers:
            if not (ledger.accounts or ledger.epsilon_total or ledger.unknown_jobs):
                continue
            print("", *budget_lines(ledger), sep="\n")
            rows = [
                (
                    row.name,
                    row.protection,
                    row.updates,
                    row.evaluations,
                    row.answers,
                    _epsilon_with_unit(row),
                    utc(row.last_at),
                )
                for row in ledger.accounts
            ]
            columns = ("job", "protection", "updates", "evaluations", "statistics", "epsilon", "last")
            print_table(columns, rows, nothing="Its ledger has no release to show.")

    def print_budget(self, ledger: LedgerReport) -> None:
        """See ``budget_lines``."""
        print(*budget_lines(ledger), sep="\n")

    def print_accounts_of_job(self, privacy: JobProtection | None) -> None:
        """Print what each site has given a protected job; agents of older versions report nothing."""
        if privacy is None or not (privacy.epsilon or privacy.secure_sum):
            return
        rows = [
            (
                site.name,
                site.updates,
                site.evaluations,
                _epsilon_with_unit(site) if privacy.epsilon else "no noise",
                *_budget(site),
            )
            for site in privacy.sites
        ]
        columns = ("sent by", "updates", "evaluations", "epsilon", "dataset's budget", "room for")
        print_table(columns, rows, nothing="No site with the dataset has reported its ledger.")
        print_unanswered(privacy.unanswered, "INCOMPLETE: no ledger from")
        if privacy.former_sites:
            print(clean(f"also sent by keys that were revoked or retired since: {', '.join(privacy.former_sites)}"))
        if rows and privacy.epsilon and privacy.unit == "site":
            print("These epsilons are for one row or person, which costs more than the job's epsilon for a whole site.")


def budget_lines(ledger: LedgerReport) -> Iterator[str]:
    """Describe a data set's budget, and why the figures may be incomplete."""
    name, total = clean(ledger.dataset), ledger.epsilon_total
    parts = [] if total else ["no budget"]
    if total or ledger.with_reserved:
        of = f" of {total:g}" if total else ""
        parts.append(f"epsilon {ledger.spent:.2f}{of} spent (delta {ledger.delta:g}) {_for(ledger.spent_unit)}")
    if ledger.with_reserved > ledger.spent:
        parts.append(f"{ledger.with_reserved:.2f} once the open jobs are done")
    if total:
        parts.append(f"room for a job with about {ledger.room:.2f}")
    yield f"Dataset {name}: {'; '.join(parts)}"
    if ledger.has_exact and (total or ledger.spent):
        yield "NOT COVERED: something has also left it without noise, and no epsilon bounds that"
    if ledger.person and ledger.spent and ledger.spent_unit != "person":
        yield f"NOT FOR A PERSON: some releases protect single rows, and not all rows of one {clean(ledger.person)}"
    if former := ledger.former_epsilon_total:
        yield f"CHECK THE SETTINGS: epsilon_total was {former:g} before this site was restored"
    if ledger.is_in_doubt:
        yield (
            "NOT CONFIRMED: this site was restored, copied or damaged, or these data may have had another ledger, "
            "so the ledger may lack releases"
        )
        yield from _predecessor_lines(ledger, name)
        for job in ledger.unknown_jobs:
            yield (f"  it may lack some of {clean(job.job)}: {clean(job.protection)}; up to {job.epsilon:.2f} here")
        yield (
            f"  with these jobs it has spent at most epsilon {ledger.spent_max:.2f}; "
            "add lost statistics and deleted jobs"
        )
        yield f"  nothing with epsilon leaves until you run: atoll dataset confirm {name} --spent EPSILON"


def _predecessor_lines(ledger: LedgerReport, name: str) -> Iterator[str]:
    if predecessor := ledger.predecessor:
        yield f"  {clean(predecessor)} or more; count that too if these are the same data"
        if predecessor.startswith("site "):
            yield f"  to say whether they are: atoll dataset confirm {name} --continues SITE, or --other-data"
    if ledger.waits_for_witness:
        yield "  no site responds that knows what former machines have spent; this wait ends when one does"


def _budget(site: SiteAccount) -> tuple[str, str]:
    total = site.epsilon_total
    spent = f"{_epsilon(site.spent)} of {total:g} spent {_for(site.spent_unit)}" if total else "none"
    return spent, "not confirmed" if site.is_in_doubt else _epsilon(site.room) if total else "-"


def _for(unit: str | None) -> str:
    return "for a person" if unit == "person" else "for a record"


def _epsilon_with_unit(row: AccountRow | SiteAccount) -> str:
    return _epsilon(row.epsilon) + (f" {_for(row.unit)}" if row.epsilon else "")


def _epsilon(value: float | None) -> str:
    return "no noise" if value is None else f"{value:.2f}"

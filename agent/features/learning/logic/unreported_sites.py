"""Names the sites that have answered about learning, but without the figures of a data set."""

from collections.abc import Iterable

from agent.features.learning.logic.answers import SiteLearning
from agent.foundation.fleet_answers import Unanswered


def list_unreported(reports: Iterable[SiteLearning]) -> list[Unanswered]:
    """Return further entries for a report's ``unanswered``."""
    sites_by_dataset: dict[str, list[str]] = {}
    for report in reports:
        for dataset in report.unreported:
            sites_by_dataset.setdefault(str(dataset), []).append(report.site)
    return [
        Unanswered(reason="silent", why=f"dataset {dataset} is not open; atoll doctor there says why", sites=sites)
        for dataset, sites in sites_by_dataset.items()
    ]

"""Formats a job's metrics, by round and by site."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.cli.shared.output import clean, span
from agent.wire.answers.jobs import JobDetails, JobProgress, Measurements, MetricNotes

SMALL, LARGE = 1e-3, 1e6
"""Numbers beyond these are shown with an exponent."""
MEAN = "mean over sites"
SITE_ROWS_MAX = 40
"""Lines that fit on a screen, so the newest rounds; ``atoll job result`` writes all."""


def number(value: float | None) -> str:
    """Four decimals, or four digits of a very small or large number; a dash for none."""
    if value is None:
        return "-"
    return f"{value:.4f}" if not value or SMALL <= abs(value) < LARGE else f"{value:.3e}"


def metrics_of(answer: Measurements) -> dict[str, float]:
    """The metrics in an answer; an agent of an older version reports accuracy and loss only."""
    if "metrics" in answer:
        return dict(answer.metrics)
    known = {"accuracy": answer.accuracy, "loss": answer.loss}
    return {name: value for name, value in known.items() if value is not None}


def names_in(rows: Iterable[Measurements]) -> list[str]:
    """The names of all metrics in some answers, each once."""
    return list(dict.fromkeys(name for row in rows for name in metrics_of(row)))


def means_in(answer: MetricNotes) -> list[str]:
    """The metrics that are means over sites; agents of older versions do not say so."""
    return list(answer.mean_over_sites)


def listed(metrics: Mapping[str, float], between: str = ", ", means: Collection[str] = ()) -> str:
    """Names and values in a line; ``means``: the names of means over sites."""
    return between.join(
        f"{clean(name)} {number(value)}" + f" ({MEAN})" * (name in means) for name, value in metrics.items()
    )


def note_on(means: Sequence[str]) -> str:
    """A note for a table with these means over sites; empty if there are none."""
    return f"{MEAN}: {', '.join(map(clean, means))}" if means else ""


def time_left(answer: JobProgress) -> str:
    """How long the job will still run; empty if that is not known."""
    left_s = answer.left_s
    return "" if left_s is None else f"about {span(max(1.0, left_s))} left"


def site_rows(answer: JobDetails, names: list[str]) -> tuple[list[tuple[object, ...]], bool]:
    """A row for each site and round of a job, and whether there are more.

    Sites evaluate what a round has made when they start the next one from it; the last parameters, when the job ends.
    """
    found: list[tuple[object, ...]] = [
        (answer.round, site.name, None, *(number(site.metrics.get(name)) for name in names), None)
        for site in answer.final_sites
        if site.metrics
    ]
    if found and answer.evaluate_only:  # its round has the same numbers
        return found, False
    for row in reversed(answer.rounds_done):
        evaluated = [update for update in row.counted if any(name in update for name in names)]
        if found and len(found) + len(evaluated) > SITE_ROWS_MAX:
            return found, True
        found = [
            (
                (update.round or row.round) - 1,
                update.name,
                update.samples,
                *(number(update.find_metric(name)) for name in names),
                number(update.find_metric("train_s")),
            )
            for update in evaluated
        ] + found
    return found, False

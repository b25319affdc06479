"""Formats how fast a job trains. A figure that is not known is left out of a line, and is a dash in a table."""

from collections.abc import Sequence
from typing import Any

from agent.cli.jobs.metrics_formatting import number
from agent.cli.shared.output import clean, print_table
from agent.wire.answers.jobs import JobRow, JobSummary, Rates, RoundFigures, RoundRow, SiteFigures, Training
from agent.wire.catalog_documents import ROUNDS_MAX

SITES_LISTED = 20
"""Of more sites, the half of this number that train for the least and for the most time are listed."""
TITLES = {
    "step": "step",
    "train_loss": "training loss",
    "tokens_per_s": "tokens/s",
    "samples_per_s": "samples/s",
    "training_share": "time training",
}
"""The columns of ``atoll job show``, by the names of ``named_figures``."""
ACTIVITIES = {
    "evaluating": "evaluating",
    "parameters": "loading and writing",
    "data": "waiting for data",
    "result": "waiting for the result",
    "other": "other",
}
"""The keys of ``TimeShares`` in words."""
SHARE_MIN = 0.005
"""A line leaves out a smaller share, which would be 0%."""


def named_figures(figures: Rates | None) -> dict[str, float]:
    """Return the known figures by the names that they have in CSV files, TensorBoard and MLflow."""
    if figures is None:
        return {}
    found = {
        "train_loss": figures.train_loss,
        f"{figures.unit}_per_s": figures.per_s,
        "training_share": figures.training_share,
    }
    if isinstance(figures, RoundFigures):
        found |= {"step": figures.step, "epochs_done": figures.epochs_done, "round_s": figures.round_s}
    return {name: value for name, value in found.items() if value is not None}


def figure_names(figures: Sequence[Rates | None]) -> list[str]:
    """Return the names of all figures that are known in any of these, each once."""
    return list(dict.fromkeys(name for known in figures for name in named_figures(known)))


def columns_of(rounds: Sequence[RoundRow]) -> list[str]:
    """Return the keys of ``TITLES`` for which one of the rounds has a figure."""
    names = figure_names([row.training for row in rounds])
    return [name for name in TITLES if name in names]


def cell(figures: Rates | None, name: str) -> str:
    """Return one of ``named_figures`` as text."""
    value = named_figures(figures).get(name)
    if value is None or name == "train_loss":
        return number(value)
    if name == "training_share":
        return f"{value:.0%}"
    return f"{value:,.0f}" if name == "step" else _rate(value)


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 100 else f"{per_s:.3g}"  # noqa: PLR2004 - three digits


def rates_in_words(rates: Rates) -> list[str]:
    """Return a phrase for each known figure."""
    phrases = []
    if rates.train_loss is not None:
        phrases.append(f"training loss {number(rates.train_loss)}")
    if rates.per_s is not None:
        phrases.append(f"{_rate(rates.per_s)} {clean(rates.unit)}/s")
    if rates.training_share is not None:
        phrases.append(f"training {rates.training_share:.0%} of the time")
    return phrases


def site_in_words(site: SiteFigures) -> list[str]:
    """As ``rates_in_words``, and where the rest of the site's time goes."""
    shares: dict[str, Any] = site.time_shares or {}
    rest = [f"{words} {shares[key]:.0%}" for key, words in ACTIVITIES.items() if shares.get(key, 0.0) >= SHARE_MIN]
    return rates_in_words(site) + ([f"({', '.join(rest)})"] if rest else [])


def rounds_done(job: JobRow | JobSummary) -> str:
    """Return the job's rounds as ``3/10``; a job that sets only epochs has no total."""
    return f"{job.round}" if job.epochs and job.rounds == ROUNDS_MAX else f"{job.round}/{job.rounds}"


def epochs_done(job: JobRow | JobSummary) -> str:
    """Return the passes over its shared dataset as ``epoch 0.37/2``; empty if there are none."""
    if job.epochs_done is None:
        return ""
    return f"epoch {job.epochs_done:.2f}" + (f"/{job.epochs}" if job.epochs else "")


def ended_before_epochs(rounds: int, done: float, epochs: int) -> str:
    """Say that a job's ``rounds`` were over before its ``epochs``."""
    mend = "round_steps or round_seconds" if rounds == ROUNDS_MAX else "rounds"
    return f"round {rounds:,} was the job's last, after {done:.4g} of its {epochs} epochs; to train all, raise {mend}"


def training_in_words(job: JobSummary) -> list[str]:
    """As ``rates_in_words``, for the whole job."""
    if (training := job.training) is None:
        return []
    phrases = [f"step {training.step:,}"] if training.step else []
    if epochs := epochs_done(job):
        phrases.append(epochs)
    return phrases + rates_in_words(training)


def open_round_in_words(job: JobSummary) -> list[str]:
    """Return what is known of the round that is not committed yet."""
    phrases = []
    if job.trained:
        phrases.append(f"{job.trained:.0%} of round {job.round + 1} trained here")
    if (here := job.training_here) is not None:
        phrases.append(f"({', '.join([f'{here.steps:,} steps', *rates_in_words(here)])})")
    if (updates := job.updates) is not None and updates.arrived:
        phrases.append(f"{updates.arrived} of {updates.expected} updates have arrived")
    return phrases


def least_busy_first(sites: Sequence[SiteFigures]) -> list[SiteFigures]:
    """Return the sites of which a figure is known, those that wait most first."""
    return sorted(filter(named_figures, sites), key=lambda site: site.training_share or 0.0)


def print_sites(training: Training | None) -> None:
    """Print each site's figures in the last rounds, and where its time goes."""
    if training is None or not (sites := least_busy_first(training.sites)):
        return
    has_time_shares = any(site.time_shares for site in sites)
    names = [name for name in TITLES if name in figure_names(sites)]
    if has_time_shares:
        names.remove("training_share")
    if names:
        rows = [(site.name, *(cell(site, name) for name in names)) for site in sites]
        _print_first_and_last(("site, in the last rounds", *(TITLES[name] for name in names)), rows)
    if has_time_shares:
        rows = [(site.name, cell(site, "training_share"), *_time_cells(site)) for site in sites]
        _print_first_and_last(("time of site", "training", *ACTIVITIES.values()), rows)
    if training.hint:
        print(f"hint: {clean(training.hint)}")


def _time_cells(site: SiteFigures) -> list[str]:
    shares: dict[str, Any] = site.time_shares or {}
    return [f"{shares[key]:.0%}" if key in shares else number(None) for key in ACTIVITIES]


def _print_first_and_last(titles: tuple[str, ...], rows: list[tuple[str, ...]]) -> None:
    half, omitted = SITES_LISTED // 2, len(rows) - SITES_LISTED
    if omitted > 0:
        rows = [*rows[:half], (f"({omitted} more, see --json)", *["..."] * (len(titles) - 1)), *rows[-half:]]
    print_table(titles, rows, nothing="")


def format_exchange_note(note: str) -> list[str]:
    """Return the lines that say what a job's recipe has chosen, and why; none without a ``Job.exchange_note``."""
    lines = [*map(clean, note.splitlines())]
    return [f"the recipe {lines[0]}", *(f"  {line}" for line in lines[1:])] if lines else []

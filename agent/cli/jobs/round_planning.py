"""Collects the figures that the estimate of a job's rounds rests on, and lets ``causal-lm`` choose its exchange."""

import argparse
import base64
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from agent.cli.jobs.checks_without_data import BuiltModel
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import NotFound, UsageError
from agent.logic.federation.job_spec_update_keys import with_secure_sum
from agent.logic.federation.planning.exchange_choice import CHOSEN_KEYS, Choice, Keys, choose_exchange, is_negligible
from agent.logic.federation.planning.link_speeds import judge_links
from agent.logic.federation.planning.round_estimate import VALUE_BYTES, Circumstances, Links
from agent.wire.answers.jobs import JobSurvey, MeasuredLinks
from agent.wire.catalog_documents import EXCHANGE_NOTE_BYTES_MAX, Job
from agent.wire.documents.kinds import BODIES

MBIT_BYTES: Final = 1e6 / 8
ASSUMED_MBIT: Final = 100.0
"""For a link that cannot be measured: an office's uplink."""
TRUSTED_MBIT: Final = 200.0
"""The filler of a test passes both sites' control processes, which on busy machines carry little more than this."""
ASSUMED_TRAINING_S: Final = 60.0
"""The default of 100 steps on a GPU. Only the choice uses it; an estimate shows no round time without a real figure."""
NAMES_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class GivenFigures:
    """What the user knows better, or Atoll cannot find out."""

    link_mbit: float | None = None
    train_seconds: float | None = None
    parameters: float | None = None


@dataclass(frozen=True, slots=True)
class Basis:
    """The figures for one job."""

    found: Circumstances | None
    """None: the model's size is not known."""
    training_s: float | None
    has_launcher_sites: bool
    origins: Mapping[str, str]
    """For ``parameters``, ``sites``, ``links`` and ``training``: the figure in words, and where it comes from."""


def read_given_figures(args: argparse.Namespace) -> GivenFigures:
    """Return the flags of ``atoll job submit``."""
    return GivenFigures(args.link_mbit, args.train_seconds, args.parameters)


def find_basis(client: AdminClient, job: Job, built: BuiltModel, given: GivenFigures) -> Basis:
    """Ask the site, which measures the links for some seconds unless their speed is given.

    Raises:
        UsageError: the site is too old for that.
    """
    asked = {"body": base64.b64encode(BODIES.pack(job)).decode(), "tests_links": given.link_mbit is None}
    try:
        survey = JobSurvey.read(client.post("/1/jobs/survey", asked))
    except NotFound:
        raise UsageError("this site runs an older Atoll, which estimates no rounds", mend="upgrade it") from None
    return describe_basis(survey, job, built, given)


def describe_basis(survey: JobSurvey, job: Job, built: BuiltModel, given: GivenFigures) -> Basis:
    """Take each figure from its best source."""
    values, of_values = _find_values(survey, built, given)
    sites, of_sites = _count_sites(survey, job)
    links, of_links = _find_links(survey.links, given)
    training_s, of_training = _find_training_s(survey, job, given)
    restricted = (survey.hidden_sites, survey.metered_sites, survey.hidden_metered_sites)
    found = None
    if values is not None:
        buffer_share = built.buffer_values / built.values if built.values else 0.0
        found = Circumstances(values, sites, links, tuple(survey.region_sites), *restricted, buffer_share)
    origins = {"parameters": of_values, "sites": of_sites, "links": of_links, "training": of_training}
    return Basis(found, training_s, survey.has_launcher_sites, origins)


def _find_values(survey: JobSurvey, built: BuiltModel, given: GivenFigures) -> tuple[int | None, str]:
    if given.parameters is not None:
        values, origin = round(given.parameters), "as --parameters says"
    elif built.values is not None:
        values, origin = built.values, built.origin
    elif survey.earlier is not None and survey.earlier.parameters_bytes is not None:
        values, origin = survey.earlier.parameters_bytes // VALUE_BYTES, f"as in {survey.earlier.job}"
    else:
        return None, f"the number of parameters is unknown ({built.origin}); give it with --parameters"
    return values, f"{values:,} parameters travel, {origin}"


def _count_sites(survey: JobSurvey, job: Job) -> tuple[int, str]:
    origin = f"{survey.sites} {'site offers' if survey.sites == 1 else 'sites offer'} the data"
    if survey.uncounted_sites:
        origin += f", and no answer came from {abridged(survey.uncounted_sites, NAMES_SHOWN_MAX)}"
    if survey.sites < job.sites_min:
        return job.sites_min, f"{job.sites_min} sites are assumed, as sites_min demands; {origin}"
    return survey.sites, origin


def _find_links(measured: MeasuredLinks | None, given: GivenFigures) -> tuple[Links, str]:
    if given.link_mbit is not None:
        rate = given.link_mbit * MBIT_BYTES
        return Links(rate, rate), f"links of {_format_rate(rate)}, as --link-mbit says"
    assumed = ASSUMED_MBIT * MBIT_BYTES
    untested = [f"{name} ({why})" for name, why in measured.untested.items()] if measured else []
    where = f"for {abridged(untested, NAMES_SHOWN_MAX)}" if untested else "without two sites to measure between"
    assumption = f"{_format_rate(assumed)} are assumed {where}; give the speed with --link-mbit"
    if measured is None or not measured.transfers:
        return Links(assumed, assumed), assumption
    speeds = judge_links(measured.transfers)
    typical, slowest = speeds.typical_bytes_per_s, speeds.slowest.bytes_per_s
    pair = f"from {speeds.slowest.source} to {speeds.slowest.receiver}"
    place = f"at {speeds.slowest_site}" if speeds.slowest_site else pair
    origin = (
        f"links of {_format_rate(typical)} (the slowest {_format_rate(slowest)}, {place}) and round trips of"
        f" {measured.round_trip_s * 1000:.0f} ms, measured at {speeds.sites} sites"
    )
    if slowest > TRUSTED_MBIT * MBIT_BYTES:
        origin += "; the test may understate such fast links, so give their speed with --link-mbit if you know it"
    if untested:
        return Links(typical, min(slowest, assumed), measured.round_trip_s), f"{origin}; at most {assumption}"
    return Links(typical, slowest, measured.round_trip_s), origin


def _format_rate(bytes_per_s: float) -> str:
    return f"{float(f'{bytes_per_s / MBIT_BYTES:.3g}'):,g} Mbit/s"


def _find_training_s(survey: JobSurvey, job: Job, given: GivenFigures) -> tuple[float | None, str]:
    if job.round_seconds:
        seconds, origin = job.round_seconds, "as round_seconds says"
    elif given.train_seconds is not None:
        seconds, origin = given.train_seconds, "as --train-seconds says"
    elif survey.earlier is not None:
        seconds, origin = survey.earlier.training_s, f"from the slowest site in {survey.earlier.job}"
    else:
        how = "--train-seconds (`atoll job try` measures it)" if job.round_steps else "--train-seconds"
        return None, f"the time of a round's training is unknown; give it with {how}, or set round_seconds"
    return seconds, f"{seconds:,.1f} s of training in a round, {origin}"


def has_choice(job: Job, file_keys: Keys, built: BuiltModel, given: GivenFigures) -> bool:
    """Whether the job's recipe may choose something, so that its basis is needed."""
    values = given.parameters or built.values
    is_small = values is not None and is_negligible(round(values))
    return job.is_causal_lm and not job.evaluate_only and not is_small and not file_keys.keys() >= {*CHOSEN_KEYS}


def with_chosen_exchange(job: Job, file_keys: Keys, basis: Basis) -> Job:
    """Return the job with the keys that its recipe chooses, and with the reason as its ``exchange_note``."""
    if basis.found is None:
        return _with_note(job, f"chose nothing: {basis.origins['parameters']}")
    has_relayed_pair = basis.found.hidden_sites > 1
    job_keys = with_secure_sum(file_keys) if job.privacy.secure_sum else file_keys  # the site may have added it

    def may_set(keys: Keys) -> bool:
        refused = {*file_keys}
        if has_relayed_pair:  # all ranges between two sites behind NAT would pass their relay
            refused.add("ranges")
        if basis.has_launcher_sites or basis.training_s is None:  # it costs loss, so no assumption is reason enough
            refused.add("overlap")
        return not refused & keys.keys() and _is_valid({**job_keys, **keys})

    choice = choose_exchange(job, basis.found, basis.training_s or ASSUMED_TRAINING_S, may_set)
    origins = dict(basis.origins)
    if basis.training_s is None:
        origins["training"] = f"{ASSUMED_TRAINING_S:g} s of training are assumed, as {origins['training']}"
    return _with_note(replace(job, **choice.keys), "\n".join([_describe_choice(choice), *origins.values()]))


def _is_valid(keys: dict[str, Any]) -> bool:
    try:
        parse_job_file(keys)
    except UsageError:
        return False
    return True


def _describe_choice(choice: Choice) -> str:
    if not choice.keys:
        return f"chose nothing: sites will train about {choice.busy_before:.0%} of the time"
    keys = ", ".join(f"{key} = {value}" for key, value in choice.keys.items())
    return f"chose {keys}: sites will train about {choice.busy_after:.0%} of the time, not {choice.busy_before:.0%}"


def _with_note(job: Job, note: str) -> Job:
    return replace(job, exchange_note=note.encode()[:EXCHANGE_NOTE_BYTES_MAX].decode(errors="ignore"))

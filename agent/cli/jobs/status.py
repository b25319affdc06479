"""Training jobs: follow, list and look into."""

import argparse
import json
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from agent.cli.jobs.metrics_formatting import (
    SITE_ROWS_MAX,
    listed,
    means_in,
    metrics_of,
    names_in,
    note_on,
    number,
    site_rows,
    time_left,
)
from agent.cli.jobs.model_use import about_answers
from agent.cli.jobs.training_formatting import (
    TITLES,
    cell,
    columns_of,
    ended_before_epochs,
    epochs_done,
    format_exchange_note,
    least_busy_first,
    open_round_in_words,
    print_sites,
    rounds_done,
    site_in_words,
    training_in_words,
)
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.ledger_output import LedgerOutput
from agent.cli.shared.output import clean, print_json, print_table, print_unanswered
from agent.drivers.system.feature_registry import load_part
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import Unreachable
from agent.foundation.fleet_answers import Unanswered
from agent.wire.answers.jobs import (
    EvaluatedRound,
    JobDetails,
    JobList,
    JobSummary,
    ParticipantRow,
    RoundOmissions,
    RoundRow,
    SiteMetrics,
    Vacancy,
    Verdict,
    WatchedJob,
)
from agent.wire.catalog_documents import SHARED_PREFIX, UPDATE_BITS

RECONNECT_S = 60.0
"""The agent may be restarting (an upgrade, a crash); the job goes on without it."""
RECONNECT_PAUSE_S = 1.0
ENDED = ("finished", "failed", "cancelled")
ROWS_HERE = "this site's rows (shown only here)"
SITES_WATCHED = 8
"""Sites of which each round's metrics are printed while a person watches."""
PAGE_UPDATES = 50_000
"""Updates in one answer, about 25 MB. A job of 200 sites and 5,000 rounds has twenty times as many."""
LAST_UPDATES = 5000
"""Updates in the rounds that are read for a person."""
ROUNDS_LISTED = 50
NAMES_LISTED = 12
"""Of more sites, a cell has only the number, and a list only the first."""


def read_job(client: AdminClient, job: str) -> JobDetails:
    """Ask the site for one job in full."""
    return JobDetails.read(read_all_rounds(client, job))


def read_all_rounds(client: AdminClient, job: str) -> Json:
    """As ``read_job``, as plain JSON. The rounds of a large job come in several answers."""
    answer = client.get(f"/1/jobs/{job}", updates=str(PAGE_UPDATES))
    rounds = answer.get("rounds_done", [])
    while rounds and (first := rounds[0]["round"]) > 1:
        page = client.get(f"/1/jobs/{job}", updates=str(PAGE_UPDATES), until=str(first))["rounds_done"]
        if not (earlier := [row for row in page if row["round"] < first]):
            break
        rounds[:0] = earlier
    return answer


def read_last_rounds(client: AdminClient, job: str) -> JobDetails:
    """As ``read_job``, but of a large job only the last rounds."""
    return JobDetails.read(client.get(f"/1/jobs/{job}", updates=str(LAST_UPDATES)))


def watch(args: argparse.Namespace) -> int:
    """Print a line for each change until the job has ended; 1 if it did not finish."""
    return follow(admin_client(args), args.job, as_json=args.json)


def list_jobs(args: argparse.Namespace) -> int:
    """Print every job."""
    answer = JobList.read(admin_client(args).get("/1/jobs", reasons="1"))
    if args.json:
        print_json(answer)
        return 0
    print_table(
        ("job", "recipe", "dataset", "state", "round", "election", "aggregator", "metric", "time", "reason"),
        [
            (
                row.id,
                row.code_recipe or row.recipe,
                row.dataset,
                row.state,
                ", ".join(filter(None, (rounds_done(row), epochs_done(row)))),
                row.epoch,
                row.aggregator,
                listed(dict(list(metrics_of(row).items())[:1]), means=means_in(row)),
                time_left(row),
                row.reason,
            )
            for row in answer.jobs
        ],
        nothing="No jobs; `atoll job submit` adds one.",
    )
    return 0


def show(args: argparse.Namespace) -> int:
    """Print one job's rounds, and who was counted in each."""
    client = admin_client(args).for_job(args.job)
    if args.json:
        print_json(whole := read_all_rounds(client, args.job))
        return conclude_job_report(whole)
    answer = read_last_rounds(client, args.job)
    print(
        f"{clean(answer.id)}: {clean(answer.state)}, round {rounds_done(answer)},"
        f" election {answer.epoch}, aggregator {clean(answer.aggregator)}"
        + (f", {left}" if (left := time_left(answer)) else "")
        + (f" ({clean(answer.reason)})" if answer.reason else "")
    )
    for line in (*_progress(answer), *outcome(answer), *_settings(answer), *_rows(answer)):
        print(line)
    standbys = f"; standbys with copies: {clean(answer.standbys)}" if answer.standbys else ""
    print(f"committee: {clean(answer.committee)}{standbys}")
    _print_election(answer.election)
    if answer.state not in ENDED:
        for line in _dates(answer):
            print(line)
    if answer.committee_trouble:
        print(f"a change of the committee is pending: {clean(answer.committee_trouble)}")
    if answer.recoveries:
        print(
            f"TAKEN OVER {answer.recoveries} time(s), after most of the committee was lost;"
            " rounds that only the lost members knew are gone"
        )
    _print_rounds(answer)
    print_sites(answer.training)
    for line in (*_left_out(answer.rounds_done), *_warnings(answer), *_describe_rows(answer)):
        print(line)
    load_part(LedgerOutput)().print_accounts_of_job(answer.privacy)
    _print_missing(answer)
    _print_participants(answer.participants)
    print_unanswered(answer.participants_unanswered, "no state from")
    if region := answer.region:
        started = region.started_from
        from_ = "nothing yet" if started is None else f"round {started} of the whole job"
        print(
            f"region {clean(region.name)} ({clean(region.id)}): round {region.round}, started from"
            f" {from_}, aggregator {clean(region.aggregator)}, committee {clean(region.committee)}"
            + (f"; cut off for {region.alone} rounds" if region.alone > 1 else "")
            + (f"; waiting for {clean(region.waiting_for)}" if region.waiting_for else "")
        )
        for line in _left_out(region.rounds_done):
            print(line)
        _print_election(region.election)
        _print_participants(region.participants)
        print_unanswered(region.unanswered, "no state from")
    return conclude_job_report(answer)


def conclude_job_report(answer: Json) -> int:
    """As ``conclude_report``, for a job in full."""
    return conclude_report(map(Unanswered.read, answer.get("unanswered", ())))


def _progress(answer: JobDetails) -> Iterator[str]:
    if phrases := training_in_words(answer):
        yield f"last rounds: {', '.join(phrases)}"
    if answer.state not in ENDED and (phrases := open_round_in_words(answer)):
        yield f"open round: {'  '.join(phrases)}"


def _rows(answer: JobDetails) -> Iterator[str]:
    if repeat := answer.repeat:
        yield (
            f"repeats: {repeat.cycle} of at most {repeat.cycles_max} cycles so far; the next needs"
            f" {repeat.labels_new} new rows and a rest of {repeat.hours_min:g} h"
        )
    elif not answer.dataset.startswith(SHARED_PREFIX):
        yield "rows: those that each site had when it first trained; later ones need a new job"


def _settings(answer: JobDetails) -> Iterator[str]:
    if code := answer.code:
        yield f"code: {clean(code[:12])}"
    if privacy := answer.privacy:
        yield f"protection: {clean(privacy.protection)}"
    if (rule := answer.rule) != "mean":
        most = answer.bad_sites_max
        yield f"rule: {clean(rule)}" + (f", bad_sites_max = {most}" if most else "")
    yield from _exchange_settings(answer)
    if on_gpu := answer.gpu_sites:
        yield f"on a GPU: {clean(on_gpu)}"
    if start := answer.start:
        yield f"{'only evaluates' if answer.evaluate_only else 'starts from'}: {clean(start)}"
    if sampled := answer.sites_per_round:
        yield f"sites per round: {sampled}, drawn at random; each round's metrics come from one such sample"


def _exchange_settings(answer: JobDetails) -> Iterator[str]:
    if (bits := answer.update_bits) != UPDATE_BITS[0]:
        yield f"updates: {bits} bits for each value"
    if (bits := answer.result_bits) != UPDATE_BITS[0]:
        yield f"results: {bits} bits for each value, from which each site computes the parameters"
    if answer.ranges > 1:
        yield f"ranges: up to {answer.ranges} sites each average a part"
    if answer.overlap:
        yield f"overlap: sites train up to {answer.overlap:.0%} of the next round while their updates travel"
    yield from format_exchange_note(answer.exchange_note)


def _print_election(election: Vacancy | None) -> None:
    """Print since when and why there is no aggregator, and the members of the committee that are the cause."""
    if election is None:
        return
    print(f"no aggregator since {_instant(election.since)} ({election.for_s:.0f} s): {clean(election.why)}")
    for member in election.committee:
        if member.reason:
            print(f"  {clean(member.name)}: {clean(member.reason)}")
    if election.mend:
        print(f"  what to do: {clean(election.mend)}")


def _print_missing(answer: JobDetails) -> None:
    """Print what the open round waits for, and the sites that it lacks."""
    if (waiting_for := answer.waiting_for) and waiting_for not in answer.reason:
        print(f"waiting for {clean(waiting_for)}")
    if offline := [participant.name for participant in answer.participants if participant.state == "offline"]:
        print(f"OFFLINE: round {min(answer.round + 1, answer.rounds)} lacks {clean(offline)}")


def _print_rounds(answer: JobDetails) -> None:
    rounds = answer.rounds_done[-ROUNDS_LISTED:]
    names, figures = names_in(rounds) or ["accuracy"], columns_of(rounds)
    if len(rounds) == ROUNDS_LISTED < answer.round or (rounds and rounds[0].round > 1 and not answer.repeat):
        print(f"The last {len(rounds)} rounds; --json has all.")
    print_table(
        (
            "round",
            "election",
            "aggregator",
            "counted (samples)",
            *names,
            *(TITLES[name] for name in figures),
            "committed",
            "parameters",
        ),
        [
            (
                row.round,
                row.epoch,
                row.aggregator,
                _counted(row),
                *(number(metrics_of(row).get(name)) for name in names),
                *(cell(row.training, name) for name in figures),
                _instant(row.committed_at),
                row.parameters[:12],
            )
            for row in rounds
        ],
        nothing="Its rounds are withheld." if answer.withheld else "No round has been committed yet.",
    )
    if note := note_on(means_in(answer)):
        print(note)
    rows, are_more = site_rows(answer, names)
    if rows:
        columns = ("after round", "site", "samples", *names, "training s")
        print_table(columns, rows[:SITE_ROWS_MAX], nothing="")
    if are_more or len(rows) > SITE_ROWS_MAX:
        print("Earlier rounds and further sites: atoll job result writes them to sites.csv.")


def _counted(row: RoundRow) -> list[str]:
    if len(row.counted) > NAMES_LISTED:
        return [f"{len(row.counted)} sites ({sum(update.samples for update in row.counted)})"]
    return [f"{update.name} ({update.samples})" for update in row.counted]


def outcome(answer: JobSummary) -> list[str]:
    """Metrics of the job's result; agents of older versions do not report them."""
    lines = [*_early_stop(answer)]
    labelled = {"the result": answer.final, "the best round": answer.best}
    if answer.evaluate_only:
        labelled = {"the evaluation": answer.final}
    elif answer.patience and answer.best:
        labelled = {"the last round": answer.final, "the best round, which is the result": answer.best}
    for label, result in labelled.items():
        if result is None or not (metrics := metrics_of(result)):
            continue
        lines.append(
            f"{label} (round {result.round}): "
            f"{listed(metrics, means=means_in(answer))} on {result.images} samples held out,"
            f" parameters {clean(result.parameters)[:12]}"
        )
        if "result" in label and _has_learned_nothing(answer, result):
            lines.append(
                f"NOTHING WAS LEARNED: guessing would be right for {result.chance:.4f} of the"
                " samples; try another learning_rate, more rounds, or outer = 'none', and look at the data's labels"
            )
    if isinstance(answer, JobDetails):
        lines += _describe_better_round(answer)
    if answer.best_unknown:
        lines.append(f"NO BEST ROUND: {clean(answer.best_unknown)}")
    lines += _about_metrics(answer)
    if answer.final and answer.final.is_personal:
        lines.append("PERSONAL: these metrics need tensors that stay at each site; the result's files lack them")
    return lines + _describe_publication(answer)


def _describe_better_round(answer: JobDetails) -> list[str]:
    if not answer.best or not answer.better_round:
        return []
    comparison = f"round {answer.better_round} scored better than round {answer.best.round}"
    return [f"{comparison}, but on fewer held-out rows, so it is not the best round"]


def _has_learned_nothing(answer: JobSummary, result: EvaluatedRound) -> bool:
    """``is_at_chance`` alone does not prove it: it is also true of a good accuracy on a few rows."""
    if not result.is_at_chance:
        return False
    if check := next((check for check in answer.checks if check.name == "learning"), None):
        return check.result == CheckResult.FAILED
    return result.accuracy is not None and result.chance is not None and result.accuracy <= result.chance


def _describe_publication(answer: JobSummary) -> list[str]:
    checks = answer.checks
    # A check on withheld metrics may well have been measured.
    lines = [
        _describe_check(check.name, check) for check in checks if not answer.withheld or check.result != "not_measured"
    ]
    if answer.published and answer.is_held_back:
        lines.append(f"the last published version is still {clean(answer.published)}")
    elif answer.published:
        best = answer.best if answer.patience else None
        which = f" (round {best.round})" if best else ""
        adapted = f", an adapter for {clean(answer.publish_base)}" if answer.publish_base else ""
        lines.append(f"published as {clean(answer.published)}{which}{adapted}")
        final = answer.final or EvaluatedRound.merge()  # its defaults say that nothing was checked
        if "checks" not in answer and not final.checked_by:  # an older agent
            lines.append("NOT CHECKED: the published file was evaluated at no site")
        lines += about_answers(final.answers, final.answers_checked_on, final.answers_checked_by)
    return lines


def _about_metrics(answer: JobSummary) -> Iterator[str]:
    """Say that the metrics have noise, or why the result has no metrics."""
    if answer.withheld:
        yield clean(answer.withheld)
        return
    noise = answer.metrics_noise
    privacy = answer.privacy if isinstance(answer, JobDetails) else None
    if noise and (answer.final or answer.best):
        units = "persons" if privacy and privacy.group_column else "rows"
        yield (
            f"NOISE: the metrics and their samples are estimates; with epsilon, each count of each site"
            f" is off by about {max(1, round(noise))} of its held-out {units}"
        )
        if names := ", ".join(answer.unreliable_metrics):
            yield f"UNRELIABLE: so few held-out {units} have the second class that noise alone may explain {names}"
    if answer.state != "finished" or "final" not in answer or answer.final is not None:
        return
    if answer.repeat and privacy and privacy.secure_sum:
        why = "with secure aggregation, only the next cycle does that"
    elif noise is None:
        why = (
            "no site with data was available, the code reports no finite metrics, or the evaluation failed,"
            " as when the loss is not finite; `atoll logs` at a site with data shows such a failure"
        )
    elif noise:
        why = "with epsilon, only the built-in metrics of a classifier leave a site, and none has sent any"
    else:
        why = 'no metrics leave a site with unit = "shard" or "site"'
    yield f"the result was not evaluated: {why}"


def _describe_check(name: str, check: Verdict) -> str:
    result = check.result.replace("_", " ")
    if check.result != CheckResult.PASSED:
        result = result.upper()
    return clean(f"check of {name}: {result}: {check.reason}")


def _early_stop(answer: JobSummary) -> Iterator[str]:
    done, most = answer.round, answer.rounds
    if answer.patience and answer.state == "finished" and done < most:
        yield f"stopped early after round {done} of {most} (patience = {answer.patience})"
    is_last_done = answer.state in ENDED and done >= most
    if is_last_done and answer.epochs and (epochs := answer.epochs_done or 0.0) < answer.epochs:
        yield f"EPOCHS NOT DONE: {ended_before_epochs(most, epochs, answer.epochs)}"


def cautions(answer: JobDetails) -> list[str]:
    """The sites that were left out, the outliers, and the warnings."""
    lines = [*_left_out(answer.rounds_done), *_warnings(answer)]
    if answer.rows_here and answer.rows_here.result == CheckResult.FAILED:
        lines += _describe_rows(answer)
    return lines


def _describe_rows(answer: JobDetails) -> list[str]:
    rows = answer.rows_here
    return [_describe_check(ROWS_HERE, rows)] if rows else []


def _left_out(rounds: Sequence[RoundOmissions]) -> list[str]:
    """Sites whose updates were not counted, in how many rounds, and the last reason; then the outliers.

    A round records only the sites that it has expected, so a site that stays away has missed more rounds than these.
    """
    missed: dict[str, list[str]] = {}
    for row in rounds:
        for update in row.left_out:
            missed.setdefault(update.name, []).append(update.reason)
    outliers = Counter(name for row in rounds for name in row.outliers)
    lines = [
        f"NOT COUNTED: {clean(name)} was expected but left out in {len(reasons)} of {len(rounds)} rounds"
        f" (the last time: {clean(reasons[-1])})"
        for name, reasons in sorted(missed.items(), key=lambda site: -len(site[1]))
    ]
    if (more := len(lines) - NAMES_LISTED) > 1:
        lines[NAMES_LISTED:] = [f"NOT COUNTED: {more} more sites were left out as often or less; --json has them"]
    return lines + [
        f"OUTLIER: the update of {clean(name)} was far from most others in {count} of {len(rounds)} rounds"
        for name, count in outliers.most_common()
    ]


def _warnings(answer: JobDetails) -> list[str]:
    """Each warning once, with the sites that it is about; agents of older versions report none."""
    names: dict[str, list[str]] = {}
    for warning in answer.warnings:
        names.setdefault(warning.text, []).append(warning.name)
    return [f"WARNING: {clean(sites)}: {clean(text)}" for text, sites in names.items()]


def _dates(answer: JobDetails) -> list[str]:
    """Deadlines to begin and to end; agents of older versions do not report them."""
    lines = []
    if answer.begin_by and not answer.round:
        lines.append(f"fails if it has not completed a round by {_instant(answer.begin_by)}")
    if answer.end_by:
        lines.append(f"fails if it is not over by {_instant(answer.end_by)}")
    return lines


def _print_participants(rows: Sequence[ParticipantRow]) -> None:
    """Print a line for each site, but only one for many that are in the same state for the same reason."""
    standings = [_standing(row.state, row.reason) for row in rows]
    common = {standing: count for standing, count in Counter(standings).items() if count > NAMES_LISTED}
    print_table(
        ("participant", "state", "reason"),
        [(row.name, *standing) for row, standing in zip(rows, standings, strict=True) if standing not in common]
        + [(f"{count} sites", *standing) for standing, count in common.items()],
        nothing="No site takes part yet.",
    )


def _standing(state: str, reason: str) -> tuple[str, str]:
    """Split a state such as ``attempt failed: why`` into state and reason, which may say the same in full."""
    what, _, why = state.partition(": ")
    return what, reason if why in reason else "; ".join(part for part in (why, reason) if part)


def _instant(unix_s: float | None) -> str:
    """The time as text; a dash if it was not recorded."""
    if unix_s is None:
        return "-"
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


class _RunningWarnings:
    """Prints the warnings of a job that counts steps while it runs, because it may do so for days."""

    def __init__(self, client: AdminClient, job: str) -> None:
        self._client, self._job = client, job
        self._next_round = 1
        """It doubles, because each look asks all sites."""
        self._printed: list[str] = []

    def print_new(self, change: WatchedJob) -> None:
        if change.state in ENDED or change.round < self._next_round or not (change.training and change.training.step):
            return
        with suppress(Unreachable):  # the agent restarts, and the next change asks again
            lines = _warnings(read_last_rounds(self._client, self._job))
            for line in lines:
                if line not in self._printed:
                    print(line, flush=True)
            self._printed, self._next_round = lines, 2 * change.round


def follow(client: AdminClient, job: str, *, as_json: bool) -> int:
    """Print a line for each change until the job has ended; 1 if it did not finish."""
    state, last = "waiting", ""
    evaluated: object = None
    """The metrics that were printed last, and the round that has made them."""
    figures: list[str] = []
    client = client.for_job(job)
    warnings = _RunningWarnings(client, job)
    for change in _changes(client, job):
        state = change.state
        if as_json:
            print(json.dumps(change), flush=True)
        else:
            found = change.evaluated_round, metrics_of(change)
            has_metrics, evaluated = found != evaluated, found
            news = _line(_without_time_left(change), has_metrics=False)
            printed, figures = figures, _figures(change)
            has_figures = figures != printed
            if has_metrics or has_figures or news != last:
                lines = [_line(change, has_metrics=has_metrics)]
                if has_metrics:
                    lines += _by_site(change.sites, change)
                    if change.best_unknown:
                        lines.append(f"    NO BEST ROUND: {clean(change.best_unknown)}")
                if has_figures:
                    lines += figures
                print("\n".join(lines), flush=True)
                last = news
            warnings.print_new(change)
        if state in ENDED:
            if not as_json:
                shown = read_last_rounds(client, job)
                sites = _by_site(shown.final_sites, change)
                for line in (*sites, *outcome(change), *_describe_better_round(shown), *cautions(shown)):
                    print(line, flush=True)
            break
    return 0 if state == "finished" else 1


def _changes(client: AdminClient, job: str) -> Iterator[WatchedJob]:
    """Changes of the job without repetitions; reconnects if the agent restarts."""
    last: WatchedJob | None = None
    lost_at: float | None = None
    while True:
        try:
            for change in map(WatchedJob.read, client.stream(f"/1/jobs/{job}/watch")):
                lost_at = None
                if _without_time_left(change) != last:
                    yield change
                last = _without_time_left(change)
        except Unreachable:
            now = time.monotonic()
            lost_at = now if lost_at is None else lost_at
            if last is None or now - lost_at > RECONNECT_S:
                raise
        else:
            if last is None or last.state in ENDED:
                return
            lost_at = time.monotonic() if lost_at is None else lost_at
        time.sleep(RECONNECT_PAUSE_S)  # only this command waits


def _without_time_left(change: WatchedJob) -> WatchedJob:
    """Return a copy without the estimate, which differs in every change."""
    copy = WatchedJob.merge(change)
    copy.left_s = None
    return copy


def _line(change: WatchedJob, *, has_metrics: bool) -> str:
    """The state of a job; with its metrics if ``has_metrics``."""
    parts = [f"{clean(change.id)}  {clean(change.state)}  round {rounds_done(change)}"]
    if has_metrics and (metrics := metrics_of(change)):
        parts.append(listed(metrics, "  ", means_in(change)))
        # Sites judge a round's parameters when they start the next one from them.
        if (evaluated := change.evaluated_round) not in (None, change.round):
            parts.append(f"after round {evaluated}" if evaluated else "before training")
    if has_metrics and change.participants is not None:
        parts.append(f"{change.participants} updates, {change.samples} samples")
    parts.append(f"aggregator {clean(change.aggregator)} (election {change.epoch})")
    parts += open_round_in_words(change)
    if left := time_left(change):
        parts.append(left)
    if change.reason:
        parts.append(clean(change.reason))
    return "  ".join(parts)


def _figures(change: WatchedJob) -> list[str]:
    """How fast the job trains, and its sites; those that wait most come first."""
    phrases = training_in_words(change)
    if change.training is None or not phrases:
        return []
    lines, sites = [f"    {'  '.join(phrases)}"], least_busy_first(change.training.sites)
    if len(sites) > 1:
        lines += [f"      {clean(site.name)}  {'  '.join(site_in_words(site))}" for site in sites[:SITES_WATCHED]]
    if len(sites) > SITES_WATCHED:
        lines.append(f"      ... {len(sites) - SITES_WATCHED} more sites, which train at least as much of the time")
    if change.training.hint:
        lines.append(f"    hint: {clean(change.training.hint)}")
    return lines


def _by_site(sites: Sequence[SiteMetrics], change: WatchedJob) -> list[str]:
    """Each site's metrics; nothing for a single site, as the line above has the same numbers."""
    if len(sites) <= 1:
        return []
    lines = [
        f"    {clean(site.name)}  {listed(site.metrics, '  ') or 'no metrics'}"
        + (f"  {site.samples} samples" if "samples" in site else "")
        for site in sites[:SITES_WATCHED]
    ]
    if max(len(sites), change.participants or 0) > SITES_WATCHED:
        lines.append(f"    ... atoll job show {clean(change.id)} has all sites")
    return lines

"""A job's metrics and its result, as shown to the operator."""

from collections.abc import Callable, Iterable, Mapping
from math import sqrt

from agent.daemon.api.json_bodies import Json
from agent.daemon.jobs.model_checks import list_checks
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.errors import UsageError
from agent.foundation.ids import SiteId
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.rounds.evaluation import SiteEvaluation
from agent.logic.federation.state.history import CommittedRound, stored_metrics
from agent.logic.federation.state.job_register_transitions import Evaluation, Metrics, better, length_of
from agent.logic.federation.state.metric_averaging import combine_metrics, measured
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.models.trained_versions import version_name
from agent.logic.training import built_in_metrics
from agent.wire.answers.jobs import (
    Cycles,
    EvaluatedRound,
    JobOutcome,
    JobProgress,
    MeasuredRound,
    Measurements,
    NewestRound,
    OpenTraining,
    SiteMetrics,
)
from agent.wire.catalog_documents import Job

SITES_SHOWN_MAX = 20
"""Most updates whose metrics a watcher sees, those with the most samples first; ``atoll job show`` lists all."""
OF_SECOND_CLASS = ("precision", "recall", "f1", "auc")
SECOND_CLASS_CELLS = 12
"""Of a site's 16 noisy counts, all but those of the true negatives."""
GAUGES = {
    "round": "Committed rounds.",
    "rounds": "Rounds after which the job ends at the latest.",
    "paused": "1 while the job is paused.",
    "step": "The global step.",
    "epochs_done": "Passes over the shared dataset so far.",
    "train_loss": "Mean training loss of the last round.",
    "held_out_loss": "Held-out loss of the parameters that the last round started from.",
    "work_per_second": "Counted tokens or samples a second in the last rounds.",
    "training_ratio": "Share of the last rounds' time in which the sites trained, as a mean over sites.",
    "remaining_seconds": "Estimated time until the last round ends.",
    "site_work_per_second": "Tokens or samples a second of a site while it trains.",
    "site_training_ratio": "Share of its last rounds' time in which a site trained.",
    "site_time_ratio": "Share of its last rounds' time that a site spent on an activity other than training.",
}
"""The jobs' metrics in ``/metrics``, without their prefix."""


def render_gauges(samples: Mapping[str, Mapping[str, float]]) -> str:
    """Return all ``GAUGES`` in the Prometheus text format; ``samples``: the values of each, by their labels."""
    return "".join(
        metric_family(f"atoll_job_{name}", "gauge", text, samples.get(name, {})) for name, text in GAUGES.items()
    )


def outcome(machine: JobMachine) -> JobOutcome:
    """The evaluation of the job's parameters, and the name under which its model is published."""
    job, value = machine.job, machine.value
    versions = [version_name(job.id, version.cycle) for version in machine.cycle.versions] if job.repeat else []
    repeat = None
    if job.repeat:
        repeat = Cycles(
            labels_new=job.repeat.labels_new,
            hours_min=job.repeat.hours_min,
            cycles_max=job.repeat.cycles_max,
            cycle=machine.cycle.number,
            completed_cycle=value.completed_cycle if value else 0,
            versions=versions,
        )
    result = value and (value.final or value.best)
    noise = _noise(machine)
    found = JobOutcome(
        patience=job.patience or None,
        evaluate_only=job.evaluate_only,
        start=(job.start_job or "a file") if job.start else None,
        has_base=bool(job.base),
        publish_as=job.publish_as,
        publish_base=job.publish_base,
        rule=job.robust_rule or "mean",
        bad_sites_max=job.bad_sites_max or None,
        update_bits=job.update_bits,
        result_bits=job.result_bits,
        ranges=job.ranges,
        overlap=job.overlap,
        exchange_note=job.exchange_note,
        metrics_noise=noise and round(noise, 2),
        unreliable_metrics=unreliable(job, dict(result.all_metrics), noise) if result else [],
        repeat=repeat,
        deploy_sites=[*job.deploy_sites],
        checks=list_checks(job, value, noise),
        is_held_back=value is not None and value.is_held_back,
        final=None,
        best=None,
        best_unknown="",
        published=None,
        mean_over_sites=[],
    )
    if value is None:
        return found
    found.final = _evaluation(job, value.final)
    found.best = _evaluation(job, value.best)
    found.best_unknown = _unknown_best(machine)
    if job.publish and value.exported is not None and (versions or not job.is_cancelled):
        found.published = f"{job.publish}:{versions[-1] if versions else version_name(job.id)}"
    found.mean_over_sites = mean_over_sites(machine)
    return found


def _noise(machine: JobMachine) -> float | None:
    """The deviation of the noise on each count of a site.

    It is 0 if no metrics leave, and None without ``epsilon`` or if this program cannot tell.
    """
    job = machine.job
    if not job.privacy.epsilon or machine.protections.refusal(job):
        return None
    try:
        return machine.protections.metrics_noise(job)
    except UsageError:  # it has no plan, so nothing leaves for it
        return 0.0


def mean_over_sites(machine: JobMachine, shown: Iterable[str] = ()) -> list[str]:
    """Return which of the newest metrics, and of ``shown``, are means over sites: all that are not built in."""
    rounds, final = machine.history.rounds, machine.value.final if machine.value else None
    last = rounds[max(rounds)].round_metrics if rounds else None
    is_pooled = (last is not None and last.is_pooled) or (final is not None and final.findings.is_pooled)
    built_in = built_in_metrics.NAMES if is_pooled or not machine.job.code else ()
    names = dict.fromkeys([*newest(machine).metrics, *shown])
    return [name for name in names if name not in built_in]


def _unknown_best(machine: JobMachine) -> str:
    """Why no round can be the best: the job's file names a metric that no site reports."""
    best, value = machine.job.best, machine.value
    known = newest(machine).metrics
    if not best or not known or best.removeprefix("-") in known or (value and value.best):
        return ""
    return f'no site reports "{best.removeprefix("-")}", which best names; there are {", ".join(known)}'


def find_better_round(job: Job, best: Evaluation | None, rounds: Iterable[MeasuredRound]) -> int | None:
    """Return the round that would be the best by its score alone, if it has lost because it lacks held-out rows."""
    if best is None or not best.rival:  # no later round has had fewer rows
        return None
    leader: Evaluation | None = best
    for row in rounds:
        if row.round > best.round:
            leader = better(leader, row.round, best.parameters, tuple(row.metrics.items()), job.best, coverage_by="")
    return leader.round if leader and leader is not best else None


def _evaluation(job: Job, one: Evaluation | None) -> EvaluatedRound | None:
    if one is None:
        return None
    known = dict(one.all_metrics)
    held_out = int(known.get("holdout", 0)) if known or not job.residency else None
    return EvaluatedRound(
        round=one.round,
        parameters=one.parameters.hex(),
        accuracy=known.get("accuracy"),
        loss=known.get("loss"),
        chance=known.get("chance"),
        images=held_out,
        held_out=held_out,
        metrics=_metrics(job, one.all_metrics),
        is_at_chance=None if held_out is None else one.is_at_chance,
        is_personal=one.findings.is_personal,
        checked_by=one.findings.checked_by,
        answers=one.findings.answers or None,
        answers_checked_on=one.findings.rows or None,
        answers_checked_by=one.findings.answered_by,
    )


def newest(machine: JobMachine) -> NewestRound:
    """What the newest committed round counted, and the metrics of the newest parameters that were evaluated."""
    rounds, job = machine.history.rounds, machine.job
    final = None if machine.value is None else machine.value.final
    counted = rounds[max(rounds)] if rounds else None
    last = None if counted is None else counted.round_metrics
    if last is None:
        return NewestRound(
            accuracy=None,
            loss=None,
            samples=None,
            participants=None,
            evaluated_round=None,
            metrics={} if final is None else _metrics(job, final.all_metrics),
        )
    found = last.metrics if final is None else final.all_metrics
    return NewestRound(
        evaluated_round=max(rounds) - 1 if final is None else final.round,
        accuracy=dict(found).get("accuracy"),
        participants=last.participants,
        samples=last.samples,
        loss=last.loss if final is None else dict(found).get("loss"),
        metrics=_metrics(job, found),
    )


def by_site(machine: JobMachine, name: Callable[[SiteId], str]) -> list[SiteMetrics]:
    """The metrics in ``newest`` at each site or region; empty for the last parameters (see ``final_sites``).

    ``name`` returns a site's name.
    """
    rounds, value = machine.history.rounds, machine.value
    counted = rounds[max(rounds)] if rounds else None
    if not isinstance(counted, CommittedRound) or value is None or value.final is not None:
        return []
    # The metrics of late updates are those of older parameters.
    entries = [entry for entry in counted.content.entries if not entry.round]
    entries.sort(key=lambda contribution: contribution.samples, reverse=True)
    return [
        SiteMetrics(
            name=f"region {entry.region}" if entry.region else name(entry.site),
            samples=entry.samples,
            metrics=_metrics(machine.job, entry.built_in + entry.metrics),
        )
        for entry in entries[:SITES_SHOWN_MAX]
    ]


def final_sites(job: Job, evaluations: Iterable[SiteEvaluation], name: Callable[[SiteId], str]) -> list[SiteMetrics]:
    """The metrics of the last parameters at each site; ``name`` returns a site's name."""
    return [
        SiteMetrics(name=name(evaluation.site), metrics=_metrics(job, evaluation.metrics)) for evaluation in evaluations
    ]


def underway(machine: JobMachine, site_jobs: SiteJobs, now: float) -> JobProgress:
    """How far this site's training is, and how long the job will still run; None where that is not known.

    In a job with regions, the site trains for its region's job.
    """
    job, value, region = machine.job, machine.value, site_jobs.region(machine.job.id)
    found = JobProgress(trained=None, left_s=None, training_here=None)
    found.epochs, found.epochs_done = length_of(job, value).passes or None, (value and value.totals.passes) or None
    if machine.is_over:
        return found
    from agent.logic.federation import training_pace  # noqa: PLC0415 - only for a site with a job

    progress = (machine if region is None else region).participant.progress
    if progress is not None and not progress.is_guess:
        found.trained = progress.done
    if progress is not None and (work := progress.work) is not None:
        found.training_here = OpenTraining(
            steps=work.steps, train_loss=work.loss, unit=work.unit, per_s=training_pace.speed(work), training_share=None
        )
    if (
        value is not None
        and value.state == "running"
        and not (job.is_paused or job.is_cancelled or machine.vacant_s(now))
    ):
        rounds = training_pace.recent_work(machine.history)
        if (last := training_pace.last_round(length_of(job, value), rounds)) is not None:
            found.left_s = machine.time_left.left_s(value.cycle.after + last, now, training_pace.usual_round_s(rounds))
    return found


def of_round(
    job: Job, final: Evaluation | None, round_: int, next_counted: Iterable[Json], pooled: Metrics = ()
) -> Measurements:
    """Metrics of the parameters that a round has produced.

    Sites evaluate parameters when they start the next round from them. The last parameters are evaluated separately.

    Args:
        job: the job.
        final: the evaluation of the last parameters.
        round_: the round.
        next_counted: the updates that the next round counted, as stored.
        pooled: the built-in metrics that the next round has.
    """
    if final is not None and final.round == round_:
        found = final.all_metrics
    else:
        entries = ((update["samples"], stored_metrics(update), "round" in update) for update in next_counted)
        found = combine_metrics(entries, pooled).metrics
    known = dict(found)
    return Measurements(accuracy=known.get("accuracy"), loss=known.get("loss"), metrics=_metrics(job, found))


def _metrics(job: Job, metrics: Metrics) -> dict[str, float]:
    """The job's own metrics; the one that selects the best round comes first."""
    known = measured(metrics)
    first = job.best.removeprefix("-")
    return {name: known[name] for name in sorted(known, key=lambda name: name != first)}


def newest_unreliable(machine: JobMachine) -> list[str]:
    """Return which of the metrics in ``newest`` noise alone may explain."""
    rounds = machine.history.rounds
    metrics: dict[str, float] = {}
    if machine.value and machine.value.final:
        metrics = dict(machine.value.final.all_metrics)
    elif rounds:
        last_round = rounds[max(rounds)]
        if last_round.round_metrics:
            metrics = dict(last_round.round_metrics.metrics)
    return unreliable(machine.job, metrics, _noise(machine))


def unreliable(job: Job, metrics: dict[str, float], noise: float | None) -> list[str]:
    """Return the metrics of the second class, if the rows that have or get it are fewer than twice their noise.

    Noise alone would then give a recall of about 0.5 to a model that never predicts a rare class.
    """
    if not {"accuracy", "f1", "holdout"} <= metrics.keys() or metrics["f1"] >= 1 or not noise:
        return []
    wrong, f1 = (1 - metrics["accuracy"]) * metrics["holdout"], metrics["f1"]
    true_positives = wrong * f1 / (2 - 2 * f1)
    is_noise = wrong + true_positives < 2 * round(noise, 2) * sqrt(SECOND_CLASS_CELLS * job.sites_min)
    return [name for name in OF_SECOND_CLASS if is_noise and name in metrics]

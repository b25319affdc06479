"""Decides from a job's metrics whether its model is held back instead of published.

A model is held back if it is worse than the one that it started from or the served one, the served one's metrics are
missing, it is no better than guessing, it refuses held-out rows, it ignores its input, a job with ``epsilon`` has used
next to no rows, or the recipe ``causal-lm`` has no token or no loss to show. Only figures that have left the sites
already are read, so this costs no privacy.

``noise`` is always the job's ``JobProtections.metrics_noise``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from math import sqrt
from typing import Final

from agent.foundation.check_result import CheckResult
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.logic.bundles.answer_checks import CONSTANT, FAINT, NAMES, SOME_HELD_OUT
from agent.logic.federation.rounds.early_stopping import evaluation_of_result
from agent.logic.federation.state.job_register_transitions import (
    HELD_BACK,
    SKILL_LEAST,
    Contributions,
    Evaluation,
    JobValue,
    Metrics,
    ModelCheck,
    ServedVersion,
    are_same_rows,
)
from agent.logic.federation.state.metric_averaging import RoundMetrics, combine_metrics, metrics_of_round
from agent.wire.catalog_documents import NO_PRIVACY, Job
from agent.wire.training_work import WorkTotals

UNTRAINED: Final = "it was trained on no token"
NO_HELD_OUT_LOSS: Final = "no site has measured its loss on held-out tokens"
DEVIATIONS: Final = 2.0
"""A difference is clear beyond this many standard errors."""
SHARE_MARGIN_MIN: Final = 0.02
RELATIVE_MARGIN_MIN: Final = 0.1
LOSS_MARGIN_MIN: Final = 0.05
"""Smaller changes of a share, an error and a classifier's loss are the usual ups and downs of training."""
SHARE_MARGIN_MAX: Final = 0.25
ROWS_MIN: Final = 20
"""With a wider margin or fewer rows, a ruined model could pass."""
FAR_SHARE: Final = 0.1
FAR_RELATIVE: Final = 0.5
"""A share or an error that has worsened so far does not pass, even if chance may explain it."""
AUC_OF_GUESSES: Final = 0.5
USEFUL_AUC: Final = 0.7
"""From here on, a model that reacts faintly may be one that works on large inputs."""
COLLAPSE: Final = {"auc": 0.3, "f1": 0.5}
"""A model whose metrics both fall so far has become nearly constant."""
COLLAPSE_DEVIATIONS: Final = 0.6
"""``share_variance`` is a bound. Simulated, the noise on the AUC of a good model is at most 0.3 of its root."""
SHARES: Final = ("accuracy", "auc", "f1")
ERRORS: Final = ("-loss", "-mse", "-mae", "-rmse")
OF_RARE_CLASS: Final = ("auc", "f1", "precision", "recall")
BINARY_CELLS: Final = 16
OTHER_CELLS: Final = 2
"""The noisy counts of a site, for two classes and for more (``agent.features.privacy.logic.budget.noisy_counts``)."""
USUAL_HOLDOUT: Final = 1 / 9
"""Held-out rows for each training row, if a tenth is held out."""
CLIPPED_MEAN: Final = 0.4
"""The mean of Gaussian noise whose negative values become 0, in deviations."""
ONLY_TENSORS: Final = "it takes only tensors, and the served version takes rows by name (atoll job try says why)"
ONLY_NOISE: Final = "it is probably noise, because the code has used next to none of the held-out rows"
IGNORES_INPUT: Final = "its answers hardly depend on the input (look at weight decay and the learning rate)"
ONLY_GUESSES: Final = "it is no better than guessing"
REFUSES_ROWS: Final = "as requests, some held-out rows get no prediction"
LACKS_SERVED_METRICS: Final = "the aggregator lacks the metrics of the served version"
OF_CODE: Final = ("loss", "perplexity")
"""Metrics that mean something else with another loss function or tokenizer."""


class Measurement(Struct):
    """The metrics of some parameters."""

    metrics: Metrics = ()
    by_site: Mapping[SiteId, Metrics] = field(default_factory=dict)
    """Empty if only their sum is known."""


class _Change(Struct):
    """One metric before and after training."""

    text: str
    gain: float
    margin: float
    is_precise: bool
    is_far_worse: bool


def measure_base(content: Contributions | None) -> Measurement:
    """Return what a round has found about the parameters that it started from."""
    if content is None:
        return Measurement()
    punctual = [entry for entry in content.entries if not entry.round]
    metrics = metrics_of_round(content).metrics
    if any(entry.region for entry in punctual):
        return Measurement(metrics)
    by_site = {entry.site: entry.built_in + entry.metrics for entry in punctual if entry.metrics}
    return Measurement((*metrics, ("sites", float(len(punctual)))), by_site)


def has_trained_start(job: Job, cycle: int) -> bool:
    """Whether there is a model to compare with, and not just random parameters."""
    return bool(job.start or job.base or cycle > 1)


def check_start(job: Job, start: Measurement, result: Measurement, earlier: Metrics, noise: float) -> ModelCheck:
    """Compare the result with the first parameters of the job or cycle.

    ``earlier``: what the job of ``start`` has reported; it counts with ``Job.is_start_altered``.
    """
    if job.repeat and job.trees:
        return ModelCheck(CheckResult.NOT_MEASURED, "each cycle grows its trees anew")
    check = _compare_on_same_rows(job, start, result, noise, "before training")
    if check.result == CheckResult.FAILED or not job.is_start_altered:
        return check
    if not earlier:
        why = "start may predict otherwise than in its own job, whose metrics are unknown or of other data"
        return ModelCheck(CheckResult.NOT_MEASURED, why)
    return compare(job, earlier, result.metrics, noise, "in the job of start")


def check_served(job: Job, served: ServedVersion, result: Metrics, noise: float) -> ModelCheck:
    """Compare the result with what the job of the served version has reported; ``noise``: the larger of both jobs'."""
    if served.is_compared_by_rollout:
        return ModelCheck(CheckResult.NOT_MEASURED, "the rollout compares both versions on the same rows")
    if served.job is None or served.job.dataset != job.dataset:
        why = "no job has reported its metrics on this dataset; a rollout with better_on compares any two versions"
        return ModelCheck(CheckResult.NOT_MEASURED, why)
    if not served.metrics and dict(result).get("holdout"):
        return ModelCheck(CheckResult.NOT_MEASURED, LACKS_SERVED_METRICS)
    is_same_code = (served.job.code, served.job.base) == (job.code, job.base)
    earlier = tuple((name, value) for name, value in served.metrics if is_same_code or name not in OF_CODE)
    return _compare_on_same_rows(job, Measurement(earlier), Measurement(result), noise, "in the served version")


def _compare_on_same_rows(job: Job, start: Measurement, result: Measurement, noise: float, when: str) -> ModelCheck:
    if job.shared_name:  # all sites have the same
        return compare(job, start.metrics, result.metrics, noise, when)
    common = sorted(start.by_site.keys() & result.by_site.keys())
    if common and start.by_site.keys() != result.by_site.keys():
        return compare(job, _average(start, common), _average(result, common), noise, when)
    sizes = [dict(measured.metrics).get(job.coverage_by, 0.0) for measured in (start, result)]
    if common or (job.coverage_by and are_same_rows(*sizes)):
        return compare(job, start.metrics, result.metrics, noise, when)
    # Other rows may be harder, so only a far worse result is clear.
    check = compare(job, start.metrics, result.metrics, noise, when, widening=3.0)
    if check.result == CheckResult.PASSED:
        return ModelCheck(CheckResult.NOT_MEASURED, f"{check.reason}, but on other rows")
    return check


def _average(measured: Measurement, sites: list[SiteId]) -> Metrics:
    mean = combine_metrics((0, dict(measured.by_site[site]), False) for site in sites)
    return (*mean.metrics, ("sites", float(len(sites))))


def compare(
    job: Job, start: Metrics, result: Metrics, noise: float, when: str = "before training", widening: float = 1.0
) -> ModelCheck:
    """Fail if a deciding metric is clearly or far worse, and none is clearly better.

    ``widening`` multiplies the margins.
    """
    before = dict(start)
    after = dict(result)
    if not (before.get("holdout") and after.get("holdout")):
        return ModelCheck(CheckResult.NOT_MEASURED, "the sites have not reported metrics of both models")
    changes = _measure_changes(job, before, after, noise)
    if not changes:
        return ModelCheck(CheckResult.NOT_MEASURED, "no metric is known to decide; name one as best in the job file")
    doubtful = [change for change in changes if change.is_far_worse and -change.gain <= widening * change.margin]
    for change in changes:
        if change.gain > widening * change.margin:
            return _pass_unless_doubtful(change, doubtful, when)
    if _has_collapsed(job, before, after, noise, widening):
        changes = [replace(_measure_change(job, "auc", before, after, noise), margin=0.0)]
    for change in changes:
        if -change.gain > widening * change.margin:
            return ModelCheck(CheckResult.FAILED, f"{change.text} {when}")
    # Few or other rows may explain a far fall, but they do not show that the new model is as good as the working one.
    if doubtful and not any(change.gain > change.margin for change in changes):
        return ModelCheck(CheckResult.FAILED, f"{doubtful[0].text} {when}")
    if not changes[0].is_precise:
        doubtful.append(changes[0])
    return _pass_unless_doubtful(changes[0], doubtful, when)


def _pass_unless_doubtful(change: _Change, doubtful: Sequence[_Change], when: str) -> ModelCheck:
    if doubtful:
        return ModelCheck(CheckResult.NOT_MEASURED, f"{doubtful[0].text} {when}, on too few held-out rows to tell")
    return ModelCheck(CheckResult.PASSED, f"{change.text} {when}")


def _has_collapsed(job: Job, before: dict[str, float], after: dict[str, float], noise: float, widening: float) -> bool:
    """A constant model names hardly any row as rare, which widens its own margins beyond any fall."""
    if not all(
        name in before and name in after and before[name] - after[name] >= fall for name, fall in COLLAPSE.items()
    ):
        return False
    error = sqrt(2 * share_variance(job, "auc", before, noise))
    return bool(job.privacy.epsilon) and before["auc"] - after["auc"] > widening * COLLAPSE_DEVIATIONS * error


def _choose_metrics(job: Job, known: set[str]) -> list[str]:
    """Return the deciding metrics, written as ``Job.best`` is."""
    if job.best.removeprefix("-") in known:
        return [job.best]
    shares: list[str] = [name for name in SHARES if name in known]
    return shares or [name for name in ERRORS if name.removeprefix("-") in known][:1]


def _measure_changes(job: Job, before: dict[str, float], after: dict[str, float], noise: float) -> list[_Change]:
    return [_measure_change(job, metric, before, after, noise) for metric in _choose_metrics(job, {*before} & {*after})]


def _measure_change(job: Job, metric: str, before: dict[str, float], after: dict[str, float], noise: float) -> _Change:
    name = metric.removeprefix("-")
    text = f"{name} is {after[name]:.4g}, and was {before[name]:.4g}"
    gain = after[name] - before[name]
    if metric == name and 0 <= before[name] <= 1 and 0 <= after[name] <= 1:
        error = sqrt(share_variance(job, name, before, noise) + share_variance(job, name, after, noise))
        margin = max(SHARE_MARGIN_MIN, DEVIATIONS * error)
        return _Change(text, gain, margin, margin <= SHARE_MARGIN_MAX, -gain > FAR_SHARE)
    # Sites report no spread. That of a mean of squared Gaussian errors is sqrt(2 / rows) of itself, and there are two.
    rows = max(1.0, min(before["holdout"], after["holdout"]))
    margin = abs(before[name]) * max(RELATIVE_MARGIN_MIN, DEVIATIONS * sqrt(4 / rows))
    far = abs(before[name]) * FAR_RELATIVE
    if name == "loss" and "accuracy" in before:
        margin = max(margin, LOSS_MARGIN_MIN)
        far = max(far, LOSS_MARGIN_MIN)
    gain = gain if metric == name else -gain
    return _Change(text, gain, margin, rows >= ROWS_MIN, -gain > far)


def share_variance(job: Job, name: str, metrics: Mapping[str, float], noise: float) -> float:
    """Estimate the variance of a metric between 0 and 1, from sampling (Agresti and Coull 1998) and from noise."""
    rows = metrics.get("holdout", 0.0)
    if name in OF_RARE_CLASS:
        rows *= _rare_share(metrics)
    rows = max(1.0, rows)
    share = (min(max(metrics[name], 0.0), 1.0) * rows + 2) / (rows + 4)
    sites = max(1.0, metrics.get("sites", job.sites_min))
    return share * (1 - share) / rows + sites * (_site_noise(metrics, noise) / rows) ** 2 / 2


def _rare_share(metrics: Mapping[str, float]) -> float:
    """Estimate the share of the rows that have or get a rare class; only those tell about its metrics."""
    if "chance" in metrics:
        return 1 - metrics["chance"]
    if "accuracy" in metrics and metrics.get("f1", 1.0) < 1:
        return min(1.0, (1 - metrics["accuracy"]) / (1 - metrics["f1"])) / 2
    return 0.5


def _site_noise(metrics: Mapping[str, float], noise: float) -> float:
    """Return the deviation of the noise on the number of rows that one site has evaluated."""
    has_many_classes = "accuracy" in metrics and "f1" not in metrics
    return noise * sqrt(OTHER_CELLS if has_many_classes else BINARY_CELLS)


def is_only_noise(job: Job, result: Measurement, rounds: Sequence[RoundMetrics], noise: float) -> bool:
    """Whether noise explains all rows that were evaluated, and cannot explain that they are so few.

    A row on which the code fails is in no count. All ``rounds`` of the job or cycle are added, so that noise evens out.
    """
    counted = [dict(round_.metrics) for round_ in rounds if round_.metrics]
    if not job.privacy.is_dp_sgd or not (counted or result.by_site):  # the model is no classifier
        return False
    final = dict(result.metrics)
    site_noise = _site_noise(next(iter(counted), final), noise)

    def rows_from_noise(reports: float) -> float:
        return site_noise * (CLIPPED_MEAN * reports + DEVIATIONS * sqrt(reports))

    if final.get("holdout", 0.0) > 2 * rows_from_noise(final.get("sites", 1.0)):
        return False
    reports = sum(round_.participants for round_ in rounds)
    expected = USUAL_HOLDOUT * sum(round_.samples for round_ in rounds)
    found = sum(metrics.get("holdout", 0.0) for metrics in counted)
    if rounds and result.by_site:
        reports += len(result.by_site)
        expected += USUAL_HOLDOUT * rounds[-1].samples * (len(result.by_site) >= rounds[-1].participants)
        found += final.get("holdout", 0.0)
    # A count is cut off at the number of held-out rows too, so noise takes from a full count what it adds to none.
    hidden_by_noise = min(rows_from_noise(reports), 2 * DEVIATIONS * site_noise * sqrt(reports))
    return found <= rows_from_noise(reports) and found < expected - hidden_by_noise


def ranks_well(job: Job, metrics: Mapping[str, float], noise: float) -> bool:
    """Whether the AUC is clearly better than that of guesses."""
    if "auc" not in metrics:
        return False
    return metrics["auc"] - AUC_OF_GUESSES > DEVIATIONS * sqrt(share_variance(job, "auc", metrics, noise))


def check_learning(job: Job, result: Evaluation, noise: float | None) -> ModelCheck:
    """Compare a classifier with guessing; ``noise``: None if it is not known."""
    metrics = dict(result.all_metrics)
    if job.privacy.epsilon:
        return _check_noisy_learning(job, metrics, noise)
    if "accuracy" not in metrics or metrics.get("chance", 1.0) >= 1:
        return ModelCheck(CheckResult.NOT_MEASURED, "only a classifier's built-in metrics tell what guessing reaches")
    figures = f"accuracy is {metrics['accuracy']:.4g}, and guessing reaches {metrics['chance']:.4g}"
    if not result.is_at_chance:
        return ModelCheck(CheckResult.PASSED, figures)
    if ranks_well(job, metrics, 0.0):  # with a rare class, accuracy hardly moves
        return ModelCheck(CheckResult.PASSED, f"auc is {metrics['auc']:.4g}, although {figures}")
    if metrics["accuracy"] - metrics["chance"] > SKILL_LEAST * (1 - metrics["chance"]):
        return ModelCheck(CheckResult.NOT_MEASURED, f"{figures}, on too few held-out rows to tell")
    return ModelCheck(CheckResult.FAILED, figures)


def _check_noisy_learning(job: Job, metrics: dict[str, float], noise: float | None) -> ModelCheck:
    if "auc" not in metrics:
        return ModelCheck(CheckResult.NOT_MEASURED, "these noisy counts do not tell what guessing reaches")
    figure = f"auc is {metrics['auc']:.4g}"
    if noise is not None and ranks_well(job, metrics, noise):
        return ModelCheck(CheckResult.PASSED, f"{figure}, and guessing reaches {AUC_OF_GUESSES}")
    if noise is not None and ranks_well(job, metrics | {"auc": 1 - metrics["auc"]}, noise):  # clearly the wrong way
        return ModelCheck(CheckResult.FAILED, f"{figure}, and guessing reaches {AUC_OF_GUESSES}")
    return ModelCheck(CheckResult.NOT_MEASURED, f"{figure}, which noise alone may explain; test the model before use")


def refuses_more_rows(rows: str, served: ServedVersion | None) -> bool:
    """Whether the model refuses held-out rows (``Findings.rows``), and no served version is known to do so too."""
    return rows == SOME_HELD_OUT and (served is None or served.rows != SOME_HELD_OUT)


def ignores_input(job: Job, reaction: str, result: Metrics, noise: float) -> bool:
    """Whether the export has found a constant model, and the metrics of real rows do not contradict that.

    Generated inputs cannot tell a faded model from one that takes raw prices, so a faint one also needs a poor AUC.
    """
    metrics = dict(result)
    if ranks_well(job, metrics, noise) or metrics.get("accuracy", 0.0) > metrics.get("chance", 1.0) + SHARE_MARGIN_MIN:
        return False
    return reaction == CONSTANT or (reaction == FAINT and metrics.get("auc", 1.0) < USEFUL_AUC)


def explain_untrained(job: Job, totals: WorkTotals, result: Metrics) -> str:
    """Return why the recipe ``causal-lm`` cannot show that it has trained its result; empty if it can.

    With ``privacy`` or a floor, sites do not tell their tokens. One whose own data give no sample fails its rounds.
    """
    if not job.is_causal_lm:
        return ""
    if job.leases_samples and job.privacy == NO_PRIVACY and not totals.tokens:
        return UNTRAINED
    is_evaluated_later = job.repeat and job.privacy.secure_sum
    return "" if "loss" in dict(result) or is_evaluated_later else NO_HELD_OUT_LOSS


def find_published_form(job: Job, value: JobValue) -> tuple[int, str]:
    """Return the date of a job's newest version, and its ``AnswerForm``; 0 if the job has published none."""
    if value.cycle.versions:
        published_ms = value.cycle.versions[-1].published_ms
        form = value.cycle.versions[-1].answers
    elif value.exported is not None and not job.is_cancelled:
        published_ms = job.submitted_ms
        form = value.final.findings.answers if value.final else ""
    else:
        return 0, ""
    return published_ms, NAMES if job.trees else form


def describe_published(job: Job, value: JobValue) -> ServedVersion:
    """Return what a job's register tells of its newest version."""
    versions = value.cycle.versions
    result = evaluation_of_result(job, value)
    if result is None or (versions and versions[-1].round != value.round):
        return ServedVersion(job, value.cycle.served_metrics)
    return ServedVersion(job, result.all_metrics, value.final.findings.rows if value.final else "")


def explain_hold(
    job: Job,
    start: ModelCheck | None,
    *,
    is_noise: bool,
    served: ModelCheck | None = None,
    learning: ModelCheck | None = None,
    loses_names: bool = False,
    loses_rows: bool = False,
    is_constant: bool = False,
    untrained: str = "",
) -> str:
    """Return why the model is held back, and how to use it anyway; empty if it is published.

    ``start``, ``served``, ``learning``: the checks of these names. ``untrained``: see ``explain_untrained``.
    """
    causes = (
        untrained,
        ONLY_NOISE if is_noise else "",
        ONLY_TENSORS if loses_names else "",
        IGNORES_INPUT if is_constant else "",
        _describe_failure("it is clearly worse than its start", start),
        _describe_failure("it is worse than the served version", served),
        _describe_failure(ONLY_GUESSES, learning),
        REFUSES_ROWS if loses_rows else "",
        _describe_missing_comparison(served),
    )
    why = next(filter(None, causes), "")
    if job.publish_if_worse or not why:
        return ""
    return (
        f"{HELD_BACK}{why}; to serve it anyway, run atoll job result {job.id} and atoll model push,"
        " or submit the job with publish_if_worse = true"
    )


def _describe_failure(meaning: str, check: ModelCheck | None) -> str:
    return f"{meaning}: {check.reason}" if check is not None and check.result == CheckResult.FAILED else ""


def _describe_missing_comparison(served: ModelCheck | None) -> str:
    if served is None or served.reason != LACKS_SERVED_METRICS:
        return ""
    return f"{LACKS_SERVED_METRICS} (if start names that version's job, the sites measure both models)"


def find_restart(job: Job, value: JobValue, noise: float) -> Digest | None:
    """Return the parameters from which the next cycle starts instead of the last ones, because those are worse.

    Otherwise the next model would be compared with a bad start, and would replace the good version after all. A site
    joins only one secure sum from the same parameters, so such a job goes on, and has the check ``served`` instead.
    So do trees, which each cycle grows anew.
    """
    if job.trees or job.privacy.secure_sum or job.publish_if_worse:
        return None
    check = value.final.start_check if value.final else None
    is_worse = check is not None and check.result == CheckResult.FAILED
    # A slow learner would never get beyond guessing if each cycle began anew.
    is_still_learning = ONLY_GUESSES in value.reason and check is not None and check.result == CheckResult.PASSED
    if (value.is_held_back and not is_still_learning) or (is_worse and value.is_unpublished):
        return value.cycle.fallback
    if job.publish and job.patience and value.best and value.final:
        check = compare(job, value.best.all_metrics, value.final.all_metrics, noise)
        if check.result == CheckResult.FAILED:
            return value.best.parameters
    return None

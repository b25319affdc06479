"""The conditions of a rollout: which ones the user has set, when each counts as measured, and its result.

``rollout_checks.py`` decides whether a condition has failed. One that has not failed has passed only if it was
measured.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from agent.foundation.check_result import CheckResult
from agent.logic.catalog.rollout_checks import ERRORS_OF_MIN, P99_OF_MIN, RequestCounts
from agent.wire.catalog_documents import ERROR_RATE_MAX, Rollout
from agent.wire.membership_records import Condition, FailedCheck, RolloutProgress, Stage

NO_CONDITIONS = Condition(0)
KEYS = {
    Condition.GOLDEN: "golden",
    Condition.ACCURACY: "accuracy_min",
    Condition.ERRORS: "error_rate_max",
    Condition.LATENCY: "p99_ms_max",
    Condition.LATENCY_RATIO: "p99_ratio_max",
}
"""The key of each condition in catalog files, which is also its name in reports."""
NEEDS = {
    Condition.GOLDEN: "a site that has loaded the version",
    Condition.ACCURACY: "a site that has the dataset and allows the test",
    Condition.ERRORS: f"{ERRORS_OF_MIN} requests at one site",
    Condition.LATENCY: f"{P99_OF_MIN} requests at one site",
    Condition.LATENCY_RATIO: f"{P99_OF_MIN} requests at one site, both before and after the change",
}
_FAILED_HERE = (Stage.FAILED, Stage.ALONE)


def find_checked(terms: Rollout) -> Condition:
    """Return the conditions that can fail under these terms."""
    checked = NO_CONDITIONS
    if terms.accuracy_min and terms.holdout:
        checked |= Condition.ACCURACY
    if terms.error_rate_max < 1:
        checked |= Condition.ERRORS
    if terms.p99_ms_max:
        checked |= Condition.LATENCY
    if terms.p99_ratio_max:
        checked |= Condition.LATENCY_RATIO
    return checked


def find_required(terms: Rollout, default_ratio: float = 0.0) -> Condition:
    """Return the conditions that the user has set; ``default_ratio`` is the default of ``p99_ratio_max``."""
    chosen = Condition.ACCURACY | Condition.LATENCY | Condition(terms.written_defaults)
    if terms.error_rate_max != ERROR_RATE_MAX:
        chosen |= Condition.ERRORS
    if terms.p99_ratio_max != default_ratio:
        chosen |= Condition.LATENCY_RATIO
    return find_checked(terms) & chosen


def find_measured(tried: RequestCounts, former: RequestCounts) -> Condition:
    """Return the conditions for which these are enough requests."""
    measured = NO_CONDITIONS
    if tried.requests >= ERRORS_OF_MIN:
        measured |= Condition.ERRORS
    if tried.p99_ms:
        measured |= Condition.LATENCY
    if tried.p99_ms and former.p99_ms:
        measured |= Condition.LATENCY_RATIO
    return measured


def infer_measured(trial: RolloutProgress) -> RolloutProgress:
    """Complete the report of a site before 0.5 with the conditions that its numbers prove to be measured."""
    if trial.stage in _FAILED_HERE:
        return trial
    measured = NO_CONDITIONS
    if trial.requests >= ERRORS_OF_MIN:
        measured |= Condition.ERRORS
    if trial.p99_ms or trial.requests >= P99_OF_MIN:
        measured |= Condition.LATENCY
    return replace(trial, measured=int(measured))


def find_passed(trials: Iterable[RolloutProgress]) -> Condition:
    """Return the conditions that some site has measured without failing."""
    bits = 0
    for trial in trials:
        if trial.stage not in _FAILED_HERE:
            bits |= trial.measured
    return Condition(bits)


def find_failed(terms: Rollout, trial: RolloutProgress) -> Condition:
    """Return the condition that has failed at a site; none if the version crashed or did not load."""
    if trial.stage not in _FAILED_HERE:
        return NO_CONDITIONS
    if trial.gate in (FailedCheck.ERRORS, FailedCheck.INVALID):
        return Condition.ERRORS
    if trial.gate is FailedCheck.LATENCY and not trial.measured:  # it does not say which of the limits
        return find_checked(terms) & (Condition.LATENCY | Condition.LATENCY_RATIO)
    return Condition(trial.measured)


def judge_condition(terms: Rollout, condition: Condition, trials: Sequence[RolloutProgress]) -> tuple[CheckResult, int]:
    """Return a condition's result so far, and the number of sites that have measured that result."""
    if failed := sum(condition in find_failed(terms, trial) for trial in trials):
        return CheckResult.FAILED, failed
    if passed := sum(condition in find_passed([trial]) for trial in trials):
        return CheckResult.PASSED, passed
    return CheckResult.NOT_MEASURED, 0


def describe_needs(conditions: Condition) -> str:
    """Name the conditions, each with what its measurement takes."""
    return " and ".join(f"{KEYS[condition]} (it takes {NEEDS[condition]})" for condition in conditions)

"""Lists the checks of a job's model, each as passed, failed or not measured."""

from agent.foundation.check_result import CheckResult
from agent.logic.bundles.answer_checks import HELD_OUT, SOME_HELD_OUT, TENSORS
from agent.logic.federation.rounds.early_stopping import evaluation_of_result
from agent.logic.federation.rounds.publication_check import (
    IGNORES_INPUT,
    ONLY_NOISE,
    ONLY_TENSORS,
    REFUSES_ROWS,
    UNTRAINED,
    check_learning,
    has_trained_start,
)
from agent.logic.federation.state.job_register_transitions import (
    NO_FINDINGS,
    Evaluation,
    Findings,
    JobValue,
    ModelCheck,
)
from agent.wire.answers.jobs import NamedVerdict
from agent.wire.catalog_documents import Job

NO_METRICS = ModelCheck(CheckResult.NOT_MEASURED, "no metrics of the result are known here")


def list_checks(job: Job, value: JobValue | None, noise: float | None = None) -> list[NamedVerdict]:
    """Return name, result and reason of each check that applies; none until the job or cycle has a result.

    ``noise``: the ``metrics_noise`` of a job with ``epsilon``, if it is known.
    """
    if value is None or not _has_result(value):
        return []
    checks = {"learning": _check_learning(job, value, noise)}
    if job.publish:
        findings = value.final.findings if value.final else NO_FINDINGS
        if has_trained_start(job, value.cycle.number):
            checks["start"] = _read_start_check(value.final)
        if value.final and value.final.served_check:
            checks["served"] = value.final.served_check
        checks["export"] = _check_export(job, value, findings)
        if ONLY_TENSORS in value.reason:
            checks["answers"] = ModelCheck(CheckResult.FAILED, ONLY_TENSORS)
        elif job.code:
            checks["answers"] = _check_answers(findings)
    return [NamedVerdict(name=name, result=str(check.result), reason=check.reason) for name, check in checks.items()]


def _has_result(value: JobValue) -> bool:
    if value.state == "resting":
        return bool(value.round) and not value.cycle.failed_in_row
    return value.state == "finished" or value.final is not None or value.is_unpublished


def _check_learning(job: Job, value: JobValue, noise: float | None) -> ModelCheck:
    for why in (ONLY_NOISE, IGNORES_INPUT, UNTRAINED):
        if why in value.reason:
            return ModelCheck(CheckResult.FAILED, why)
    result = evaluation_of_result(job, value)
    if result is None or not result.metrics:
        return NO_METRICS
    return check_learning(job, result, noise)


def _read_start_check(final: Evaluation | None) -> ModelCheck:
    if final is None or not final.metrics:
        return NO_METRICS
    return final.start_check or ModelCheck(CheckResult.NOT_MEASURED, "a site with an older Atoll has aggregated")


def _check_export(job: Job, value: JobValue, findings: Findings) -> ModelCheck:
    if findings.refuted_by:
        return ModelCheck(CheckResult.FAILED, f"the file gives other results at {_count_sites(findings.refuted_by)}")
    if value.is_unpublished and not value.is_held_back:
        return ModelCheck(CheckResult.FAILED, "there is no usable file; the job's reason says why")
    if findings.checked_by:
        return ModelCheck(CheckResult.PASSED, f"the file reaches these metrics at {_count_sites(findings.checked_by)}")
    why = "no site is known to have evaluated the file"
    if job.privacy.epsilon:
        why = "with epsilon, no site evaluates the file; atoll job try does, on your own data"
    return ModelCheck(CheckResult.NOT_MEASURED, why)


def _check_answers(findings: Findings) -> ModelCheck:
    if findings.answers == TENSORS:
        return ModelCheck(CheckResult.NOT_MEASURED, "the model takes only tensors, and refuses requests by column name")
    if findings.refuted_by or not findings.rows:
        return ModelCheck(CheckResult.NOT_MEASURED, "it is not confirmed that requests get what was evaluated")
    if findings.rows == SOME_HELD_OUT:
        return ModelCheck(CheckResult.FAILED, REFUSES_ROWS)
    if findings.rows == HELD_OUT:
        return ModelCheck(CheckResult.PASSED, f"compared on the held-out rows of {_count_sites(findings.answered_by)}")
    return ModelCheck(CheckResult.PASSED, "compared on generated rows only")


def _count_sites(count: int) -> str:
    return f"{count} site{'s' * (count != 1)}"

"""A check of a job's model passes only if something was measured."""

from dataclasses import replace

import pytest

from agent.daemon.jobs.model_checks import list_checks
from agent.features.privacy.logic.protections import PrivacyProtections
from agent.logic.bundles.answer_checks import TENSORS
from agent.logic.federation.state.job_register_transitions import Findings, ModelCheck, evaluation, unbegun
from agent.wire.catalog_documents import Job, Privacy

JOB = Job("risk-00000001", "code", "visits", (), 5, 1, 32, 0.1, 0, 1, 120.0, "risk", (), code=b"c", start=b"s")


def results(final, job=JOB):
    value = replace(unbegun(job, b"me"), state="finished", round=5, final=final)
    return {
        check["name"]: check["result"] for check in list_checks(job, value, PrivacyProtections().metrics_noise(job))
    }


def measured(**metrics):
    return evaluation(5, b"p", tuple(metrics.items()))


def test_nothing_passes_without_metrics():
    assert results(None) == dict.fromkeys(("learning", "start", "export", "answers"), "not_measured")
    assert list_checks(JOB, unbegun(JOB, b"me")) == []


def test_the_answers_of_a_model_that_takes_only_tensors_are_not_measured():
    assert results(replace(measured(accuracy=0.9), findings=Findings(answers=TENSORS)))["answers"] == "not_measured"


def test_the_start_is_not_measured_if_an_older_site_has_aggregated():
    final = replace(measured(accuracy=0.9), findings=Findings(checked_by=2))
    assert (results(final)["start"], results(final)["export"]) == ("not_measured", "passed")
    assert results(replace(final, start_check=ModelCheck("passed", "")))["start"] == "passed"


@pytest.mark.parametrize(
    ("accuracy", "rows", "wanted"), [(0.9, 99, "passed"), (0.5, 99, "failed"), (0.9, 9, "not_measured")]
)
def test_learning_is_judged_against_guessing(accuracy, rows, wanted):
    assert results(measured(accuracy=accuracy, chance=0.5, holdout=rows))["learning"] == wanted


@pytest.mark.parametrize(("rows", "wanted"), [(30, "not_measured"), (3000, "passed")])
def test_good_metrics_that_noise_may_explain_do_not_pass(rows, wanted):
    final = measured(accuracy=0.9, f1=0.9, auc=0.95, holdout=rows)
    assert results(final, replace(JOB, privacy=Privacy(epsilon=3.0)))["learning"] == wanted


@pytest.mark.parametrize(("auc", "wanted"), [(0.82, "passed"), (0.52, "failed")])
def test_a_model_that_ranks_a_rare_class_well_has_learned(auc, wanted):
    assert results(measured(accuracy=0.88, chance=0.88, auc=auc, holdout=1170))["learning"] == wanted

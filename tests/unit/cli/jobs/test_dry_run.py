"""``atoll job try``: what counts as a problem; tests/process runs whole jobs."""

import pytest

from agent.cli.jobs.dry_run import _export, _foresee_hold, _Results, _too_few_sites
from agent.cli.jobs.dry_run_simulation import DryRunRound, SiteFailed
from agent.features.privacy.cli.noise_cost import NoiseCost
from agent.logic.bundles.answer_checks import HELD_OUT, SOME_HELD_OUT
from agent.logic.training.trainer_messages import AttemptFailed
from tests.unit.features.privacy.logic.test_privacy_job_keys import job_of


class Unexportable:
    kind = ""

    async def export(self) -> None:
        raise SiteFailed(0, AttemptFailed("an operator is missing"))


@pytest.mark.parametrize("publish", ["", "digits"])
async def test_a_missing_onnx_model_is_a_problem_only_if_it_is_published(publish, capsys) -> None:
    told = _Results()
    await _export(Unexportable(), told, publish=publish, as_json=False)
    assert [("an operator is missing" in problem) for problem in told.problems] == [True] * bool(publish)
    assert ("no model.onnx: an operator is missing" in capsys.readouterr().err) == (not publish)


@pytest.mark.parametrize(
    ("keys", "sites", "said"),
    [
        ({"rule": "trimmed"}, 2, "add --sites 3"),
        ({"rule": "trimmed"}, 3, ""),
        ({"privacy": {"secure_sum": True}}, 2, ""),
        ({"sites_min": 6, "privacy": {"secure_sum": True, "epsilon": 8, "unit": "shard"}}, 2, "add --sites 6"),
    ],
)
def test_a_trial_says_when_its_result_needs_more_sites(keys, sites, said) -> None:
    assert _too_few_sites(job_of(**keys), sites).rpartition("; ")[2] == said


@pytest.mark.parametrize(("noisy", "said"), [(0.8, "costs 5.0 points"), (0.9, "costs no accuracy")])
def test_noise_never_has_a_negative_cost(noisy, said) -> None:
    cost = NoiseCost(job_of(privacy={"epsilon": 3}), 100, {"accuracy": noisy}, {"accuracy": 0.85})
    assert said in [*cost.lines()][-1]


@pytest.mark.parametrize(
    ("accuracy", "rows", "said"),
    [(0.9, HELD_OUT, ""), (0.5, HELD_OUT, "no better than guessing"), (0.9, SOME_HELD_OUT, "get no prediction")],
)
def test_a_trial_says_that_its_model_would_be_held_back(accuracy, rows, said) -> None:
    last = DryRunRound(1, (("accuracy", accuracy), ("chance", 0.5), ("holdout", 200.0)), 0.0)
    told = _Results(rounds=[last], served_rows=rows)
    assert [said in warning for warning in _foresee_hold(job_of(publish="m"), told, None)] == [True] * bool(said)
    assert not _foresee_hold(job_of(), told, None)

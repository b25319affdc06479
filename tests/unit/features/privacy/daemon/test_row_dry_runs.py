"""The trial of a private job begins before the job may spend a budget."""

from unittest.mock import MagicMock

import pytest

from agent.features.privacy.daemon import row_dry_runs
from agent.logic.training.minimum_privacy import MinimumPrivacy


@pytest.mark.parametrize(
    ("budget", "accounts", "round_timeout_s", "wait_s"),
    [(4.0, [], 120, 20), (4.0, [], 8, 2), (4.0, ["risk"], 120, 0), (None, [], 120, 0)],
)
def test_the_first_training_on_a_budget_waits_for_a_fixed_time(monkeypatch, budget, accounts, round_timeout_s, wait_s):
    job = MagicMock(id="risk", dataset="visits", round_timeout_s=round_timeout_s)
    core = MagicMock()
    core.settings.training.notice_minutes = 0
    core.site.site_jobs.machines = {"risk": MagicMock()}
    core.site.site_jobs.whole_of.return_value = job
    core.site.job_context.refusal.return_value = ""
    core.site.job_context.settings.dataset_floors = {"visits": MinimumPrivacy(epsilon_total=budget)}
    core.effect_runner.ledgers.ledger().accounts = accounts
    core.driver.spawn.side_effect = lambda trial: trial.close()
    monkeypatch.setattr(row_dry_runs, "monotonic_s", lambda: 100.0)
    assert row_dry_runs.RowDryRuns(core, None, core.effect_runner.ledgers)._note_training(job) == wait_s
    core.driver.spawn.assert_called_once()

"""Wires the reports and witnesses of privacy budgets, the trials of rows, and the statistics of data sets."""

from agent.daemon.api.data_provenance import answer_with, itemized, open_to_members
from agent.daemon.api.roles import View
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.jobs.feature import JobsFeature, has_jobs
from agent.features.privacy.daemon.budget_record import BudgetRecord
from agent.features.privacy.daemon.budget_witnesses import BudgetWitnesses
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.daemon.privacy_report import AdminPrivacy
from agent.features.privacy.daemon.row_dry_runs import RowDryRuns
from agent.features.privacy.daemon.statistics_on_demand import StatisticsOnDemand
from agent.wire.questions import PRIVACY_ACCOUNT, PRIVACY_SPENDING, PRIVACY_SUCCESSION


def _has_datasets(core: Core) -> bool:
    return bool(core.settings.datasets) or has_jobs(core)


async def wire_privacy(core: Core) -> Feature:
    """The ledgers are loaded already, because no work may begin without them."""
    site, ledgers, jobs = core.site, core.effect_runner.ledgers, core.get_feature(JobsFeature)
    assert isinstance(ledgers, PrivacyLedgers), "a part of this feature"
    row_trials = RowDryRuns(core, jobs.code, ledgers)
    site.job_context.notice_refusal = row_trials.notice_refusal
    witnesses = BudgetWitnesses(site, core.store, ledgers, core.questions)
    await witnesses.load()
    await BudgetRecord(site, core.store, ledgers, witnesses, core.notes, lambda: site.settings.makes_backups).attach()
    privacy = AdminPrivacy(site, ledgers, core.questions, witnesses)
    jobs.jobs.privacy = privacy
    jobs.jobs.describe_rows = row_trials.describe
    statistics = StatisticsOnDemand(core, core.get_feature(AuditFeature).log, ledgers)
    return Feature(
        views=[View("datasets", "Datasets", "datasets.js", position=40, group="Train", is_used=_has_datasets)],
        routes=[*row_trials.routes(), *statistics.routes(), *privacy.routes()],
        questions=[
            answer_with(PRIVACY_ACCOUNT, privacy.answer),
            answer_with(PRIVACY_SPENDING, witnesses.answer),
            answer_with(PRIVACY_SUCCESSION, witnesses.settle),
        ],
        checks=[itemized(row_trials.check)],
        slow_checks=[open_to_members(lambda: [privacy.check(), *witnesses.check()])],
        tasks=[witnesses.run, row_trials.run],
        calls=[statistics.wrap],
        # So that a new budget is noted at once.
        reconfigure=[lambda _: ledgers.changed.set(), statistics.reconfigure],
    )

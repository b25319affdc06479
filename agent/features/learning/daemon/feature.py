"""Wires the data sets that collect."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from agent.daemon.api.data_provenance import answer_with, figures_of, itemized, no_data
from agent.daemon.audit.access_log import AccessLog
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding, for_each
from agent.features.learning.daemon.admin_reviews import AdminReviews
from agent.features.learning.daemon.admin_samples import AdminSamples
from agent.features.learning.daemon.comparisons import is_verdict_public
from agent.features.learning.daemon.dataset_sites import dataset_sites_route, list_person_datasets
from agent.features.learning.daemon.dormant import DORMANT
from agent.features.learning.daemon.holdings import learning_holdings
from agent.features.learning.daemon.journal_keeping import JournalKeeper
from agent.features.learning.daemon.overview import LearningOverview
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.features.learning.daemon.taught_alarms import find_alarms
from agent.wire.questions import LEARNING, PERSON_DATASETS, SAMPLES, VERDICTS


@dataclass(kw_only=True, eq=False, repr=False)
class Learning(Feature):
    """Erasures for the fleet use the worker too."""

    supervisor: LearningSupervisor


def wire_learning(core: Core) -> Learning:
    """Start nothing at a site where no data set collects."""
    journal = JournalKeeper(core)
    supervisor = LearningSupervisor(core, journal)
    core.lifecycle.close_later(supervisor.close)
    overview = LearningOverview(core, supervisor)
    access = AccessLog(core.site, core.get_feature(AuditFeature).log)
    samples, reviews = AdminSamples(core, supervisor, access), AdminReviews(core, supervisor, access)
    core.sample_origins = overview.origins
    core.trainers.find_alarms = partial(find_alarms, core, supervisor)
    core.site.site_blobs.rollouts.is_verdict_public = lambda name: is_verdict_public(core, supervisor.status, name)

    return Learning(
        supervisor=supervisor,
        routes=[*samples.routes(), *reviews.routes(), *overview.routes(), dataset_sites_route(core)],
        holdings=learning_holdings(core, supervisor),
        views=DORMANT.views,
        note_parts=[journal.note_part()],
        questions=[
            answer_with(LEARNING, overview.answer),
            answer_with(VERDICTS, overview.verdicts),
            answer_with(SAMPLES, samples.answer_site),
            answer_with(PERSON_DATASETS, partial(list_person_datasets, core, supervisor)),
        ],
        metrics=[itemized(overview.metrics, overview.origins)],
        checks=[
            no_data(supervisor.worker.checks),
            itemized(partial(_checks, supervisor), overview.origins),
            figures_of(overview.origins, overview.checks),
        ],
        processes=supervisor.worker.processes,
        tasks=[supervisor.worker.run, supervisor.keep_tidy, supervisor.pool_evidence],
        reconfigure=[supervisor.reconfigure],
    )


def _checks(supervisor: LearningSupervisor) -> Iterator[Finding]:
    for name in supervisor.abandoned:
        evidence = f"data set {name} no longer collects, but its samples are still here until they expire"
        yield from for_each("old-samples", "advice", [evidence], f"atoll dataset forget {name} --all")

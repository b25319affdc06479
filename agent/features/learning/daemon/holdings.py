"""Finds this site's labelled samples, its teachers, and the data sets whose requests wait for feedback."""

from agent.config.holding_kinds import AWAITED_FEEDBACK, LABELS, TEACHERS, HoldingKind
from agent.daemon.api.data_provenance import figures_of
from agent.daemon.core.called_models import affected_model
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.holdings import Change, Finder, Found, PossibleHolding
from agent.features.learning.daemon.supervisor import LearningSupervisor
from agent.foundation.ids import SiteId


def learning_holdings(core: Core, supervisor: LearningSupervisor) -> dict[HoldingKind, Finder]:
    """For ``Feature.holdings``."""

    def labels(*_: object) -> Found:
        for name in (file.parent.name for file in LABELS.files(core.settings)):
            if (counts := supervisor.status["datasets"].get(name)) is None:
                yield PossibleHolding(name, "that dataset does not collect now")
            elif counts["labelled"]:
                yield f"{counts['labelled']} in {name}"

    async def teachers(_: SiteId, change: Change) -> Found:
        return [
            f"{needed} for {name}"
            for name, dataset in core.settings.datasets.items()
            if dataset.teacher and (needed := await affected_model(core, change, dataset.teacher))
        ]

    def awaiting(*_: object) -> Found:
        stored = {file.parents[1].name for file in AWAITED_FEEDBACK.files(core.settings)}  # also under former settings
        return [name for name, dataset in core.settings.datasets.items() if dataset.feedback_days or name in stored]

    return {LABELS: figures_of(core.sample_origins, labels), TEACHERS: teachers, AWAITED_FEEDBACK: awaiting}

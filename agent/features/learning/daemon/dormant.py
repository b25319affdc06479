"""What wakes the learning loop."""

import os
from collections.abc import Mapping
from typing import Final

from aiohttp import web

from agent.config.holding_kinds import AWAITED_FEEDBACK, LABELS, TEACHERS
from agent.daemon.api.roles import LoginRoute, PageRoute, View
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.state_entries import StateFolder
from agent.wire.catalog_documents import Deployment, Job
from agent.wire.questions import LEARNING, PERSON_DATASETS, SAMPLES, VERDICTS


def render_metrics(levels: Mapping[str, float], alerts: Mapping[str, float]) -> str:
    """Return the drift levels and the numbers of quality alerts, each by its labels, as Prometheus text."""
    drift = metric_family("atoll_drift_level", "gauge", "Drift of confidence; 1 raises the alert", levels)
    return drift + metric_family("atoll_quality_alerts", "gauge", "Metrics that have fallen or moved", alerts)


def _is_used(core: Core) -> bool:
    settings = core.settings
    if any(dataset.collect or dataset.teacher or dataset.feedback_days for dataset in settings.datasets.values()):
        return True
    # A site without the data set takes part in such a rollout too, and must say that it cannot compare.
    if any(deployment.rollout and deployment.rollout.better_on for deployment in core.site.catalog.of_kind(Deployment)):
        return True
    return any(map(os.path.exists, (settings.samples_dir, settings.state_dir / StateFolder.ERASURES)))


def _is_used_in_cluster(core: Core) -> bool:
    """Of other sites' samples, this one knows only through the jobs that train on them again and again."""
    return _is_used(core) or any(job.repeat for job in core.site.catalog.of_kind(Job))


DORMANT: Final = Dormant(
    is_used=_is_used,
    used_by_documents=[Deployment],
    routes=[
        PageRoute("labeller", web.get("/1/samples", WAKE)),
        web.post("/1/samples/{name}/access", WAKE),
        PageRoute("labeller", web.get("/1/samples/{name}", WAKE), logins=()),
        PageRoute("labeller", web.get("/1/samples/{name}/pictures/{id}", WAKE), logins=()),
        PageRoute("labeller", web.post("/1/samples/{name}/labels", WAKE), logins=()),
        web.get("/1/samples/{name}/keys", WAKE),
        web.post("/1/samples/{name}/feedback", WAKE),
        web.get("/1/samples/{name}/readings", WAKE),
        web.post("/1/samples/{name}/periods", WAKE),
        web.post("/1/samples/{name}/settle", WAKE),
        PageRoute("admin", web.post("/1/samples/{name}/forget", WAKE), logins=()),
        web.post("/1/samples/{name}/release", WAKE),
        PageRoute("admin", web.get("/1/samples/{name}/review", WAKE), logins=()),
        PageRoute("admin", web.post("/1/samples/{name}/review", WAKE), logins=()),
        LoginRoute("viewer", web.get("/1/own-learning", WAKE)),
        PageRoute("viewer", web.get("/1/learning", WAKE)),
        PageRoute("admin", web.get("/1/admin-learning", WAKE)),
        web.get("/1/dataset-sites", WAKE),
    ],
    views=[
        View("learning", "Learning", "learning.js", "viewer", position=52, group="Train", is_used=_is_used_in_cluster),
        View("label", "Label", "label.js", "labeller", position=45, group="Train", is_used=_is_used_in_cluster),
    ],
    questions=[LEARNING, VERDICTS, SAMPLES, PERSON_DATASETS],
    holdings=[LABELS, TEACHERS, AWAITED_FEEDBACK],
    note_parts=["erasures"],
    metrics=render_metrics({}, {}),
)

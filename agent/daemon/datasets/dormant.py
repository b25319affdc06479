"""What wakes the shared datasets."""

from aiohttp import web

from agent.config.holding_kinds import DATASET_COPIES, ONLY_DATASET_COPIES
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.wire.catalog_documents import Job
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.questions import HELD_SHARDS

WIRING = "agent.daemon.datasets.feature:wire_datasets"
DORMANT = Dormant(
    is_used=lambda core: any(job.shared_data for job in core.site.catalog.of_kind(Job)),
    used_by_documents=[Job],
    routes=[
        LoginRoute("viewer", web.get("/1/datasets", WAKE)),
        LoginRoute("viewer", web.get("/1/datasets/{name}", WAKE)),
        LoginRoute("viewer", web.get("/1/datasets/{name}/copies", WAKE)),
        LoginRoute("publisher", web.post("/1/dataset-holders", WAKE), is_change=False),
        LoginRoute("publisher", web.post("/1/dataset-uploads", WAKE), is_change=False),
    ],
    questions=[HELD_SHARDS],
    documents=[SharedDataset],
    holdings=[DATASET_COPIES, ONLY_DATASET_COPIES],
)

"""Which declared answer the web UI gets from which route."""

from agent.features.applications.logic.answers import ApplicationList, LimitList, UsageReport
from agent.features.fleet_settings.logic.answers import SettingsOverview
from agent.features.learning.logic.answers import CountsByDataset, FleetLearning, Labelled, Review, SamplePage
from agent.features.privacy.logic.answers import Statistics
from agent.features.streams.logic.answers import (
    Devices,
    DeviceView,
    Events,
    FleetListing,
    Snapshot,
    SourceShapes,
    SourceView,
)
from agent.features.web_ui.logic.answers import (
    BegunPush,
    CommandMessage,
    Drafts,
    FleetHistory,
    HistoryProgress,
    LatestPush,
    RequestSignature,
    SessionState,
    SignInChallenge,
    UnsignedDocuments,
    UnusedViews,
)
from agent.features.web_ui.logic.model_answers import (
    FleetRequests,
    ModelDetails,
    ModelExamples,
    ModelOverview,
    TestedExample,
)
from agent.features.web_ui.logic.site_answers import SiteDetails, SiteNames, SitePage, UpgradeAtSite, UpgradePage
from agent.features.web_ui.logic.traffic_answers import FleetTraffic
from agent.foundation.fleet_answers import SiteLine
from agent.wire import questions
from agent.wire.answers.application_tokens import TokenList
from agent.wire.answers.audit import Flows
from agent.wire.answers.backups import FleetBackups
from agent.wire.answers.code import BundleContent, CodeReview, ReviewDraft, ReviewOverview
from agent.wire.answers.downloads import DownloadList
from agent.wire.answers.enrolment import Enrolment
from agent.wire.answers.holdings import HoldingRows
from agent.wire.answers.jobs import JobDetails, JobList
from agent.wire.answers.members import Members
from agent.wire.answers.models import GpuList
from agent.wire.answers.moves import MovePlan, PendingMoves
from agent.wire.answers.placement import PlacementReport
from agent.wire.answers.privacy import LedgerList
from agent.wire.answers.status import Report
from agent.wire.answers.trust import People, Trust

ROUTES: dict[str, object] = {
    "GET /1/admin-learning": FleetLearning,
    "GET /1/applications": ApplicationList,
    "GET /1/applications/tokens": TokenList,
    "GET /1/audit/flows": Flows,
    "GET /1/backups/fleet": FleetBackups,
    "GET /1/code/{digest}": BundleContent,
    "GET /1/downloads": DownloadList,
    "GET /1/enrolment": Enrolment,
    "GET /1/gpus": GpuList,
    "GET /1/holdings": HoldingRows,
    "GET /1/jobs": JobList,
    "GET /1/learning": FleetLearning,
    "GET /1/limits": LimitList,
    "GET /1/members": Members,
    "GET /1/moves": PendingMoves,
    "POST /1/moves/plan": MovePlan,
    "GET /1/people": People,
    "GET /1/placement": PlacementReport,
    "GET /1/privacy": LedgerList,
    "POST /1/questions/{question}": SiteLine,
    "GET /1/reviews": ReviewOverview,
    "POST /1/reviews": ReviewDraft,
    "GET /1/reviews/{digest}": CodeReview,
    "GET /1/samples": CountsByDataset,
    "POST /1/samples/{name}/labels": Labelled,
    "GET /1/samples/{name}/review": Review,
    "GET /1/samples/{name}": SamplePage,
    "GET /1/settings/overview": SettingsOverview,
    "POST /1/sites/{name}/challenge": questions.CHALLENGE.answer,
    "POST /1/sites/{name}/report": Report,
    "POST /1/sources/{name}/device": DeviceView,
    "POST /1/sources/{name}/devices": Devices,
    "POST /1/sources/{name}/events": Events,
    "POST /1/sources/{name}/frame": SourceView,
    "POST /1/sources/{name}/shapes": SourceShapes,
    "POST /1/sources/{name}/snapshot": Snapshot,
    "POST /1/statistics": Statistics,
    "GET /1/streams/fleet": FleetListing,
    "GET /1/streams/latest": FleetListing,
    "GET /1/streams/totals": FleetListing,
    "GET /1/trust": Trust,
    "GET /1/usage": UsageReport,
    "POST /commands": CommandMessage,
    "GET /data/deploy": LatestPush,
    "POST /data/deploy": BegunPush,
    "GET /data/history": FleetHistory | HistoryProgress,
    "GET /data/job": JobDetails,
    "POST /data/job/cancel": Drafts,
    "GET /data/job/summary": JobDetails,
    "GET /data/model": ModelDetails,
    "GET /data/model/examples": ModelExamples,
    "POST /data/model/examples/test": TestedExample,
    "GET /data/model/inputs": object,  # the Open Inference Protocol defines it
    "GET /data/models": ModelOverview,
    "GET /data/models/requests": FleetRequests,
    "GET /data/site-names": SiteNames,
    "GET /data/sites": SitePage,
    "GET /data/sites/{name}": SiteDetails,
    "GET /data/traffic": FleetTraffic | HistoryProgress,
    "GET /data/unused-views": UnusedViews,
    "GET /data/upgrade": UpgradePage,
    "GET /data/upgrade/release": UpgradeAtSite,
    "POST /data/upgrade/{change}": Drafts,
    "GET /session": SessionState,
    "POST /session/challenge": SignInChallenge,
    "POST /sign/prepare": UnsignedDocuments,
    "POST /sign/statistics": RequestSignature,
}
"""The class is that of each line if the route sends lines. The first match counts.
No key can be read from the answer of a route that is missing here."""

QUESTIONS = (
    questions.CHALLENGE,
    questions.DATA_FLOWS,
    questions.DATASET_NAMES,
    questions.DRAIN,
    questions.LOG,
    questions.RENEW,
    questions.RESTART,
    questions.SETTINGS,
    questions.TOKEN,
    questions.UNDRAIN,
    questions.WAITING,
)
"""Those whose answers the web UI reads. Each names its own class."""

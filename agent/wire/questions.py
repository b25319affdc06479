"""Every question that sites ask each other with ``SiteAsked``, declared once for those who ask and who answer."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, Literal, TypeVar

from agent.wire import question_types as types
from agent.wire.answers.audit import Flows
from agent.wire.answers.backups import LastBackup
from agent.wire.answers.datasets import SiteShards
from agent.wire.answers.downloads import SiteDownloads
from agent.wire.answers.enrolment import MachineDecided, Machines
from agent.wire.answers.health import Checks, Draining, Log
from agent.wire.answers.holdings import SiteHoldings
from agent.wire.answers.learning import LearningReport, PersonDatasets
from agent.wire.answers.models import ModelRequests
from agent.wire.answers.moves import MoveEffects
from agent.wire.answers.placement import Placements
from agent.wire.answers.rollouts import AccuracyReadiness
from agent.wire.answers.setting_origins import SettingOrigins
from agent.wire.answers.status import Certificate, Status
from agent.wire.answers.streams import CountPage, LatestEvents, SiteStreams
from agent.wire.answers.trust import CreatedToken
from agent.wire.answers.usage import UsageClosed
from agent.wire.capability_levels import Capability

Arguments = TypeVar("Arguments", bound=Mapping[str, Any])
Answer = TypeVar("Answer", bound=Mapping[str, Any])


@dataclass(frozen=True)
class Question(Generic[Arguments, Answer]):
    """A question takes a JSON object and gives one."""

    name: str
    arguments: type[Arguments]
    answer: type[Answer]
    askers: Literal["members", "admins"]
    """Who may ask it from another site. An admin signs each question."""
    derives_from: Literal["no data", "open to members", "itemized", "figures", "load"]
    """See ``agent.daemon.api.data_provenance``.

    With the last two, the whole answer is that detail of the feature's origins.
    """
    needs: Capability
    """A site without it is too old, and is not called."""
    is_audited: bool = False
    """It changes something, so the audit log records which admin has asked it."""


NOTHING: Final = types.Nothing()
"""The arguments of a question that takes none. Make others like ``LOG.arguments(lines=10)``, which mypy checks."""

_SINCE_0_1: Final = Capability.BASE
_SINCE_0_2: Final = Capability.QUESTIONS_OF_0_2
_SINCE_0_3: Final = Capability.QUESTIONS_OF_0_3
_SINCE_0_4: Final = Capability.QUESTIONS_OF_0_4

# Health and operation
CHALLENGE = Question("challenge", types.Nothing, types.Challenge, "members", "no data", _SINCE_0_1)
# It gives ``answers.status.Report``. Nothing checks that, because the web UI shows whatever it can read of a report.
REPORT = Question("report", types.Nothing, types.Json, "members", "itemized", _SINCE_0_1)
STATUS = Question("status", types.Nothing, Status, "admins", "itemized", _SINCE_0_1)
DOCTOR = Question("doctor", types.Nothing, Checks, "admins", "itemized", _SINCE_0_1)
LOG = Question("log", types.LogRequest, Log, "admins", "itemized", _SINCE_0_1)
DRAIN = Question("drain", types.DrainRequest, Draining, "admins", "no data", _SINCE_0_1, is_audited=True)
UNDRAIN = Question("undrain", types.Nothing, Draining, "admins", "no data", _SINCE_0_1, is_audited=True)
RELOAD = Question("reload", types.Nothing, types.Reloaded, "admins", "no data", _SINCE_0_2, is_audited=True)
RESTART = Question("restart", types.RestartRequest, types.Restarting, "admins", "no data", _SINCE_0_2, is_audited=True)
HISTORY = Question("history", types.HistoryRequest, types.History, "members", "itemized", _SINCE_0_2)
LIVE_REQUESTS = Question("live-requests", types.Nothing, types.History, "members", "itemized", Capability.LIVE_REQUESTS)
SITE_MOVE = Question("move", types.MoveRequest, MoveEffects, "members", "itemized", _SINCE_0_3)
HOLDINGS = Question("holdings", types.HoldingsRequest, SiteHoldings, "members", "itemized", _SINCE_0_4)
LAST_BACKUP = Question("last-backup", types.AbsentSites, LastBackup, "members", "open to members", Capability.RECOVERY)

# Settings
SETTINGS = Question("settings", types.Nothing, types.Settings, "admins", "no data", _SINCE_0_1)
SETTINGS_ORIGINS = Question("settings-origins", types.Nothing, SettingOrigins, "admins", "no data", _SINCE_0_2)
SETTINGS_REASONS = Question("settings-reasons", types.Nothing, types.SettingsReasons, "members", "no data", _SINCE_0_2)
SETTINGS_LABELS = Question("settings-labels", types.Nothing, types.SiteLabels, "members", "no data", _SINCE_0_2)

# Alerts. A site without [alerts] asks the last two of a site that delivers them.
ALERTS = Question("alerts", types.SentAlerts, types.SentAlerts, "members", "itemized", _SINCE_0_1)
TELL_OPERATOR = Question("tell-operator", types.AlertMessage, types.Nothing, "members", "no data", _SINCE_0_1)
STILL_WRONG = Question("still-wrong", types.OpenAlerts, types.Nothing, "members", "itemized", _SINCE_0_2)

# The audit log is about what has left the site, and admins anywhere must be able to check that.
DATA_FLOWS = Question("data-flows", types.FlowsRequest, Flows, "admins", "open to members", _SINCE_0_1)
ACCEPT_AUDIT_LOG = Question(
    "accept-audit-log", types.AboutSite, types.AlarmEnded, "admins", "no data", _SINCE_0_1, is_audited=True
)

# Certificates
TOKEN = Question("token", types.JoinTokenRequest, CreatedToken, "admins", "no data", _SINCE_0_2, is_audited=True)
RENEW = Question("renew", types.Nothing, Certificate, "admins", "no data", _SINCE_0_3, is_audited=True)
SYNC_CERTIFICATES = Question("sync-certificates", types.Nothing, types.KnownIssuers, "admins", "no data", _SINCE_0_3)
NAMESAKES = Question("namesakes", types.AboutName, types.CertificateChains, "members", "no data", Capability.RECOVERY)
LOGIN_ADDRESS = Question("login-address", types.Nothing, types.LoginAddress, "members", "no data", Capability.LOGINS)

# Enrolment. Only admins see waiting machines, because with a serial number a thief of the key could pose as one.
ADMISSIONS = Question("admissions", types.AdmissionsRequest, types.AdmissionsPage, "members", "no data", _SINCE_0_2)
ENROLLED = Question("enrolled", types.Nothing, types.KeyUses, "members", "no data", _SINCE_0_2)
WAITING = Question("waiting", types.Nothing, Machines, "admins", "no data", _SINCE_0_2)
ACCEPT = Question("accept", types.MachineChoice, MachineDecided, "admins", "no data", _SINCE_0_2, is_audited=True)
REJECT = Question("reject", types.MachineChoice, MachineDecided, "admins", "no data", _SINCE_0_2, is_audited=True)
COPY_ADMISSIONS = Question("copy-admissions", types.Nothing, types.AdmissionsCopied, "admins", "no data", _SINCE_0_3)

# Models. The last two answer by MODEL:VERSION.
MODEL_REQUESTS = Question("model-requests", types.ModelQuery, ModelRequests, "members", "load", _SINCE_0_1)
ACCURACY_READINESS = Question(
    "accuracy-readiness",
    types.AccuracyTest,
    AccuracyReadiness,
    "members",
    "open to members",
    Capability.MEASURED_CONDITIONS,
)
PLACEMENT = Question("placement", types.ModelQuery, Placements, "members", "load", Capability.DEMAND)
DOWNLOADS = Question("downloads", types.Nothing, SiteDownloads, "members", "no data", _SINCE_0_4)
ROLLOUT_REASONS = Question("rollout-reasons", types.Nothing, dict[str, str], "members", "open to members", _SINCE_0_4)
VERDICTS = Question("verdicts", types.Nothing, types.Json, "members", "itemized", _SINCE_0_4)

# Usage; ``agent.wire.usage_records`` has the records.
USAGE_LEDGERS = Question("usage-ledgers", types.Packed, types.Packed, "members", "itemized", Capability.APPLICATIONS)
USAGE_SUMS = Question("usage-sums", types.Packed, types.Packed, "members", "itemized", Capability.APPLICATIONS)
CLOSE_USAGE = Question("close-usage", types.Nothing, UsageClosed, "admins", "open to members", Capability.APPLICATIONS)

# Jobs
CODE_WAITING = Question("code-waiting", types.Nothing, types.WaitingCode, "members", "no data", _SINCE_0_2)
DATASET_NAMES = Question("dataset-names", types.Nothing, types.DatasetNames, "members", "no data", _SINCE_0_3)
HELD_SHARDS = Question("held-shards", types.Nothing, SiteShards, "members", "no data", Capability.SPLITS_JOBS)
JOB_READINESS = Question(
    "job-readiness", types.DraftedJob, types.JobReadiness, "members", "no data", Capability.MOVED_CLASSES
)
LINK_TEST = Question("link-test", types.LinkTestRequest, types.LinkSpeed, "members", "no data", Capability.SPLITS_JOBS)
LINK_FILLER = Question(
    "link-filler", types.FillerRequest, types.LinkFiller, "members", "no data", Capability.SPLITS_JOBS
)
PRIVACY_ACCOUNT = Question(
    "privacy-account", types.AccountRequest, types.JobAccount, "members", "open to members", _SINCE_0_2
)
PRIVACY_SPENDING = Question(
    "privacy-spending", types.SpendingRecord, types.Json, "members", "open to members", _SINCE_0_4
)
PRIVACY_SUCCESSION = Question(
    "privacy-succession",
    types.SuccessionRequest,
    types.SettledSpending,
    "admins",
    "open to members",
    _SINCE_0_4,
    is_audited=True,
)

# Learning and streams. For samples and sources, the asked site's [remote_access] decides as well.
LEARNING = Question("learning", types.LearningRequest, LearningReport, "members", "itemized", _SINCE_0_3)
PERSON_DATASETS = Question("person-datasets", types.Nothing, PersonDatasets, "members", "no data", Capability.RECOVERY)
SAMPLES = Question("samples", types.Json, types.Json, "members", "itemized", _SINCE_0_4)
STREAMS = Question("streams", types.StreamsRequest, SiteStreams, "members", "itemized", _SINCE_0_3)
COUNTS = Question("counts", types.Json, CountPage, "members", "itemized", _SINCE_0_4)
LATEST_EVENTS = Question("latest-events", types.EventsRequest, LatestEvents, "members", "itemized", _SINCE_0_4)
SOURCE = Question("source", types.Json, types.Json, "members", "itemized", _SINCE_0_4)

QUESTIONS: Final[Mapping[str, Question[Any, Any]]] = {
    value.name: value for value in list(globals().values()) if isinstance(value, Question)
}
"""All of the above by name."""

FOR_VIEWERS: Final = frozenset(question.name for question in (CHALLENGE, REPORT, LEARNING, STREAMS, COUNTS))
"""What a login that is no admin may ask: the web UI shows viewers the same."""

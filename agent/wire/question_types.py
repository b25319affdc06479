"""The JSON objects that the questions in ``agent.wire.questions`` take and give.

Sites of all releases exchange them, so a key is never removed, and a later one is ``NotRequired``. A part that may be
withheld has the type ``Any``.
"""

from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Any, NotRequired, TypeAlias, TypedDict, Union, get_args, get_origin, is_typeddict

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject, is_declared

Json: TypeAlias = dict[str, Any]
"""An object whose keys vary, or that is passed on unread. The function that makes it documents them."""


class Nothing(TypedDict):
    """No arguments, or an answer that only says that the site has acted."""


class Challenge(JsonObject):
    """What an admin must sign, in hexadecimal; empty at the asker's own site."""

    site: str
    challenge: str


class LoginAddress(JsonObject):
    """Where a site takes logins; ``host`` is empty if it takes none."""

    site: str
    host: str
    port: int


class AbsentSites(TypedDict):
    """Names of sites that cannot be asked themselves."""

    absent: NotRequired[list[str]]


class LogRequest(TypedDict, total=False):
    """``since`` is a Unix time, and ``after`` that of the last answer."""

    lines: int
    since: float
    after: str


class Settings(JsonObject):
    """The settings in effect, without secrets."""

    settings: Any


class DrainRequest(TypedDict, total=False):
    """``keep``: a restart does not end the drain. Releases before 0.5 ignore it."""

    keep: bool


class Reloaded(JsonObject):
    """The keys of the settings that have changed."""

    applied: Sequence[str]
    needs_restart: Sequence[str]


class RestartRequest(TypedDict, total=False):
    """``now`` overrides the maintenance window, and ``force`` also that others need the site."""

    force: bool
    now: bool


class Restarting(JsonObject):
    """The run that is about to end."""

    boot_epoch: int


class HistoryRequest(TypedDict):
    """An empty ``model`` means all models together."""

    period: str
    model: str


class History(TypedDict):
    """A packed ``history_points.Curve`` or ``LiveCurve`` in base64."""

    curve: str
    is_withheld: NotRequired[bool]


class HoldingsRequest(TypedDict):
    """See ``agent.daemon.core.holdings.Change``."""

    operation: str
    lost_models: Sequence[str]
    stream_models: dict[str, str]


class MoveRequest(TypedDict, total=False):
    """Without arguments, the question is about the pending move."""

    region: str
    jurisdiction: str
    now: bool


class SentAlerts(TypedDict):
    """What a site has told the operator about others."""

    told: Json


class AlertMessage(TypedDict):
    """A packed message in hexadecimal."""

    message: str


class OpenAlerts(TypedDict):
    """The packed alerts that still last, in hexadecimal."""

    alerts: str


class FlowsRequest(TypedDict):
    """``since`` is a Unix time; the others select a receiver and a kind of data."""

    since: float
    site: NotRequired[str]
    what: NotRequired[str]


class AboutName(TypedDict):
    """The name of a site."""

    name: str


class CertificateChains(JsonObject):
    """Each is packed, in hexadecimal."""

    passports: list[str]


class AboutSite(TypedDict):
    """The id of a site in hexadecimal."""

    site: str


class AlarmEnded(JsonObject):
    """Whether the witness had objected to the audit log."""

    was_alarm: bool


class JoinTokenRequest(TypedDict):
    """What the new site's certificate will say."""

    name: str
    region: str
    tier: str
    jurisdiction: str
    roles: NotRequired[list[str]]
    ttl_s: NotRequired[float]
    life_s: NotRequired[float]


class KnownIssuers(JsonObject):
    """The site's own issuer, and how many running members it knows with each issuer."""

    issuer: str
    members: dict[str, int]


class AdmissionsRequest(TypedDict, total=False):
    """Both come from the last answer."""

    run: str
    after: int


class AdmissionsPage(JsonObject):
    """Packed admissions in hexadecimal."""

    run: str
    after: int
    made: list[str]
    under_way: list[str]


class AdmissionsCopied(JsonObject):
    """The issuers whose admissions are missing. Releases before 0.5 do not tell."""

    unanswered: Sequence[Unanswered] = ()


class KeyUses(JsonObject):
    """The number of admitted machines by the name of the enrolment key."""

    used: dict[str, int]


class MachineChoice(TypedDict):
    """The id of a waiting machine; only ``accept`` reads the others."""

    machine: str
    name: NotRequired[str | None]
    replace: NotRequired[bool]


class SettingsReasons(TypedDict):
    """Why the site is at its stage of each rollout, by the document's name."""

    reasons: dict[str, str]


class SiteLabels(TypedDict):
    """The labels in the site's own file."""

    labels: list[str]


class ModelQuery(TypedDict, total=False):
    """Without a name, the question is about all models."""

    model: str


class AccuracyTest(TypedDict):
    """``version`` is a packed ``ModelVersion`` in base64; the others are as in ``Rollout``."""

    version: str
    holdout: str
    target: str


class WaitingCode(TypedDict):
    """What the code with each digest still lacks."""

    waiting: Json


class DraftedJob(TypedDict):
    """A job that nobody has signed yet, packed and in base64."""

    body: str


class JobReadiness(TypedDict):
    """Whether the site's settings give the job its data set, and whether the site could aggregate it now."""

    has_data: bool
    can_begin: bool
    allows_plain: NotRequired[bool]
    """Whether it would train without secure aggregation; only from a site that offers the job a data set."""


class LinkTestRequest(TypedDict):
    """The name of the site to receive from."""

    source: str


class LinkSpeed(TypedDict):
    """How fast blobs would come from there."""

    bytes_per_s: float
    round_trip_s: float


class FillerRequest(TypedDict):
    """How long the filler is to be."""

    bytes: int


class LinkFiller(TypedDict):
    """Text without a meaning, and the site's ``serving.blob_bytes_per_s``."""

    filler: str
    limit_bytes_per_s: int


class DatasetNames(TypedDict):
    """The site's data sets."""

    names: list[str]


class AccountRequest(TypedDict):
    """A job's id, and the name of its data set."""

    dataset: str
    job: str


class JobAccount(TypedDict, total=False):
    """What a job has cost, and its data set's budget. It is empty at a site without the data set."""

    updates: int
    evaluations: int
    epsilon: float | None
    unit: str | None
    epsilon_total: float | None
    spent: float
    spent_unit: str | None
    room: float | None
    is_in_doubt: bool


class SpendingRecord(TypedDict):
    """See ``agent.features.privacy.daemon.budget_witnesses``."""

    site: str
    about: str
    spent: Mapping[str, float]
    settled: Mapping[str, float]
    began: Mapping[str, float]
    rose: Mapping[str, float]


class SuccessionRequest(TypedDict):
    """Whether the asked site has the data of ``site`` now."""

    site: str
    is_successor: bool


class SettledSpending(JsonObject):
    """Epsilon by data set."""

    spent: dict[str, float]


class LearningRequest(TypedDict, total=False):
    """The data set whose history is wanted too."""

    history: str


class StreamsRequest(TypedDict):
    """Whether the asker can read null in the place of a withheld figure."""

    takes_null: bool


class EventsRequest(TypedDict):
    """Without a ``stream``, the question is about all that read the source."""

    source: str
    stream: NotRequired[str]


class Packed(TypedDict):
    """A record in MessagePack and base64."""

    packed: str


def has_type(value: object, kind: Any) -> bool:
    """Whether decoded JSON has one of these types. It may have further keys, which a later release has added."""
    if is_declared(kind) or is_typeddict(kind):
        return _has_keys(value, kind)
    container = get_origin(kind)
    parts = get_args(kind)
    if container in (Union, UnionType, NotRequired):
        return any(has_type(value, part) for part in parts)
    if container in (list, Sequence):
        return isinstance(value, list) and all(has_type(item, parts[0]) for item in value)
    if container in (dict, Mapping):
        return isinstance(value, dict) and all(has_type(item, parts[1]) for item in value.values())
    if kind is float:
        return type(value) in (int, float)
    return kind is Any or type(value) is kind


def _has_keys(value: object, kind: Any) -> bool:
    if is_declared(kind):
        required, kinds = kind.list_required(), kind.list_types()
    else:
        required, kinds = kind.__required_keys__, kind.__annotations__
    if not isinstance(value, dict) or not value.keys() >= required:
        return False
    return all(has_type(value[key], part) for key, part in kinds.items() if key in value)

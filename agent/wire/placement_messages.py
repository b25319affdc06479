"""What gateways and sites tell each other about models that follow demand (``agent.features.demand.logic``)."""

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Jurisdictions, Name, Signed, Site
from agent.wire.messagepack_codec import AtMost, Range

ROWS_MAX: Final = 256
"""Rows of one message, which then takes a few milliseconds to handle. More go into further messages."""
REASON_CHARS_MAX: Final = 800
ONLY_HERE: Final = (".",)
"""The label of requests that may not leave their site. No jurisdiction has this name."""
MARK_SIGN: Final = "@"
"""Begins the last name of a label that has a mark. No jurisdiction does, so older sites allow fewer sites or none."""
NAMES_MAX: Final = 64
"""As in ``Jurisdictions``."""
AMOUNT_MAX: Final = 1e12
LABELS_MAX: Final = 32
"""Labels for which one model's demand is kept apart; callers may invent any number. The longest unused goes."""

Amount = Annotated[float, Range(0.0, AMOUNT_MAX)]
Reason = Annotated[str, AtMost(REASON_CHARS_MAX)]


def with_mark(label: tuple[str, ...], mark: str) -> tuple[str, ...]:
    """Return the label under which requests for an adapter count for its base; ``mark`` stands for its own limits."""
    return (*label[: NAMES_MAX - 1], mark)


def split_mark(label: tuple[str, ...]) -> tuple[tuple[str, ...], str]:
    """Return a label's jurisdictions, and its mark or nothing."""
    return (label[:-1], label[-1]) if label and label[-1].startswith(MARK_SIGN) else (label, "")


# --- between gateway and control process ---------------------------------------------------------
@dataclass(slots=True)
class ModelCounts:
    """The requests for one model with one residency label. Times are sums, in seconds."""

    model: Name
    label: Jurisdictions = ()
    own: Counter = 0
    """Requests that have entered the fleet at this site."""
    received: Counter = 0
    """Requests that other sites have forwarded."""
    runs: Counter = 0
    """Those of both kinds that this site has answered."""
    run_s: Amount = 0.0
    queue_s: Amount = 0.0
    forwards: Counter = 0
    away_s: Amount = 0.0
    """What the forwards took beyond the round trip."""
    overhead_s: Amount = 0.0
    """The part of ``away_s`` in which no model ran."""
    forwarded_bytes: Counter = 0
    has_target: bool = False
    """Whether an application with a latency target has asked."""
    judged: Counter = 0
    """Own requests with a latency target that this site has not answered itself."""
    late: Counter = 0
    """Those of them that have missed it."""
    late_allowed: Amount = 0.0
    """How many may miss it, by their applications' ``target_share``."""
    is_awaited: bool = False
    """Whether a request waits because no site can answer it."""
    is_running: bool = False
    """Whether a worker of this site has had a request, finished or not."""
    is_checked: bool = False
    """Whether a balancer or a client has asked if a request would get a copy."""
    is_missed: bool = False
    """Whether a site that should have a copy has said that it has none."""
    runs_for_others: Counter = 0
    """Those of ``runs`` that other sites have forwarded. A request may be ``received`` at several sites."""


class DemandCounted(Struct):
    """The gateway's counts of the last ``span_s`` seconds."""

    span_s: Amount
    rows: Annotated[tuple[ModelCounts, ...], AtMost(ROWS_MAX)]


class NoHostFound(Struct):
    """No site takes a model for which requests wait."""

    model: Name
    label: Jurisdictions
    reason: Reason
    is_final: bool
    """False if waiting may still help."""


class HostFound(Struct):
    """A site would take a model whose availability is checked."""

    model: Name
    label: Jurisdictions


# --- between sites -------------------------------------------------------------------------------
class Referral(Struct):
    """Requests that the sender would forward to the receiver, if that had the model."""

    model: Name
    label: Jurisdictions
    requests: Counter
    span_s: Amount
    saving_s: Amount
    """How much sooner each would be answered."""
    is_late: bool


class DemandReferred(Struct):
    """Tells a nearby site of demand that the sender cannot meet itself. The reply is ``ModelsDeclined``."""

    referrals: Annotated[tuple[Referral, ...], AtMost(ROWS_MAX)]


class ModelsDeclined(Struct):
    """The referred models that the receiver cannot take, so that the sender turns to the next site."""

    models: Annotated[tuple[Name, ...], AtMost(ROWS_MAX)]


class ReplicaRequest(Struct):
    """Asks a site to take a model now. The reply is ``ReplicaReply``."""

    model: Name
    is_awaited: bool
    """A request waits for it. Otherwise the model has fewer copies than its ``replicas_min``."""
    may_evict: bool
    """No site has had free memory."""
    is_check: bool = False
    """The site only says whether it could take the model."""
    is_overdue: bool = False
    """No site has had an unused copy either, so models take turns."""
    is_returned: bool = False
    """It is to replace the sender's own copy (``agent.features.demand.logic.replica_handback``)."""


class ReplicaReply(Struct):
    """``later``: other models use its memory. ``full``: the model may have no further copy at any site."""

    verdict: Literal["accepted", "later", "never", "full"]
    reason: Reason = ""
    is_ready: bool = False
    """The site has the copy, and it answers."""


class RecordRequest(Struct):
    """Asks a site for its record, sooner than gossip would bring it. The reply is ``RecordReply``."""


class RecordReply(Struct):
    """The site's own record."""

    record: Signed


class Claim(Struct):
    """A site's claim to one of a model's ``replicas_max`` copies."""

    model: Name
    stage: Literal["wanted", "awaited", "arriving", "ready", "dropped", "checked"]
    """With the first two, the site has no copy yet; ``awaited``: a request waits for it. ``dropped``: the copy that was
    promised will not come. ``checked``: the site only asks whether it could have one for a request."""
    requests_per_s: Amount = 0.0
    saving_s: Amount = 0.0
    """What the copy saves each of these requests."""
    is_late: bool = False
    is_pinned: bool = False
    """The copy must stay."""
    nearest: Site | None = None
    """The site that would otherwise answer them."""
    sole_for: Annotated[tuple[Jurisdictions, ...], AtMost(LABELS_MAX)] = ()
    """The labels of recent requests that no other copy may answer."""
    replaces: Site | None = None
    """The site that has asked to be relieved of its copy."""
    is_new: bool = False
    """The copy is too new to know its worth."""


class ReplicaClaims(Struct):
    """Goes to the coordinator of these models. The reply is ``ClaimVerdicts``."""

    claims: Annotated[tuple[Claim, ...], AtMost(ROWS_MAX)]


Verdict = Literal["yes", "wait", "no"]
"""``wait``: the copies are changing, so ask again. ``no`` tells a site that has a copy to give it up."""


class ClaimVerdicts(Struct):
    """One for each claim, in their order."""

    verdicts: Annotated[tuple[Verdict, ...], AtMost(ROWS_MAX)]


PlacementCall = DemandReferred | ReplicaRequest | ReplicaClaims
PlacementReply = ModelsDeclined | ReplicaReply | ClaimVerdicts

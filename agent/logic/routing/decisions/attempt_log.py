"""The log of a request's attempts, and the steps that ``choose`` makes of it.

A request has two logs, because versions of a model differ in their inputs. The outer one lists the model versions that
were tried. Within each of its attempts, the request is converted for that version, and an inner log lists the sites.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import read_only
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest
from agent.logic.routing.site_selection import Host
from agent.logic.serving import outlier_detection


# --- targets -------------------------------------------------------------------------------------
@read_only
class RunHere:
    """Run the request in this site's workers."""

    may_queue: bool
    """Wait in a long queue, or for a worker that is loading the model."""
    is_last_worker: bool = False
    """A worker has ended with this request before, so no further one gets it."""


@read_only
class Forward:
    """Send the request to another site."""

    site: Eligibility
    may_queue: bool
    """False if this site would rather answer than have the request wait there."""
    others: tuple[Eligibility, ...] = ()
    """The next best sites at the time of the choice."""
    hedge_at: float = NEVER
    """When the response is later than 95 % of that site's responses."""


@read_only
class TryModel:
    """Convert the request for one model version, and have a site answer it."""

    routing: RoutingRequest
    deadline: float
    lane: int = 0
    """0 for the requested model, and n for its n-th fallback. A lane's attempts follow one another."""
    has_stand_in: bool = False
    """This site's former version of the model takes over if the attempt fails."""
    is_stand_in: bool = False
    has_waited: bool = False
    """The request has waited for a replica, so it must not reach that together with all the others."""


class Awaited(Enum):
    """What a request that no site has can wait for."""

    RESTART = auto()
    """The only site that serves the model is restarting."""
    STAND_IN = auto()
    """This site is loading its former version of the model."""
    REPLICA = auto()
    """A site is loading a model that scales with demand."""
    LOSS_OF_REPLICA = auto()
    """The news that the site which has just failed had the last replica."""
    NEXT_VERSION = auto()
    """The news of the version that has replaced the requested one."""


@read_only
class Hold:
    """Keep the request at this site. The attempt lasts until a later step stops it."""

    awaited: Awaited
    resumes: TryModel | None = None
    """In the log of model versions: the attempt that waits."""
    cause: "Attempt | None" = None
    """The failed attempt whose result the caller gets if the wait is in vain."""
    holders: frozenset[SiteId] = frozenset()
    """The sites that had a replica when the wait began."""


@read_only
class GiveUp:
    """End one lane with this response or error. Other lanes may go on."""

    model: TryModel
    result: Any


@read_only
class LookUp:
    """Ask another site for the model's metadata."""

    site: Eligibility


@read_only
class CallModel:
    """Route the call anew, and have it answered like any request."""


Target = RunHere | Forward | TryModel | Hold | GiveUp | LookUp | CallModel


# --- the log -------------------------------------------------------------------------------------
class Reason(Enum):
    """Why an attempt was started. Budgets and metrics follow from it."""

    NEXT = auto()
    """It is the first attempt, or no earlier one has done any work."""
    FASTER = auto()
    """Another site would answer clearly sooner than this one."""
    EJECTED = auto()
    """The model keeps failing at this site."""
    FAILOVER = auto()
    """A site could not be reached, or its model has failed. That is no overload, so it costs no budget."""
    RETRY = auto()
    """A site may have worked on the request in vain. It costs retry budget."""
    HEDGE = auto()
    """The running attempt is slower than usual. It costs hedge budget."""
    HUNG = auto()
    """The running attempt has been silent for so long that it seems to hang."""
    SUSPECTED = auto()
    """Membership suspects that the site of the running attempt is dead."""
    RERUN = auto()
    """A worker has ended, through no fault of the request."""


class Verdict(Enum):
    """How an attempt has ended, as far as that decides the next step."""

    ANSWERED = auto()
    REJECTED = auto()
    """The response is an error that any site would give."""
    FAILED = auto()
    """The model has reported an error that it might not have elsewhere."""
    FATAL = auto()
    """No other site may get the request: its time is up, or it may be what crashes workers."""
    CANCELLED = auto()
    """A later step has stopped it."""

    QUEUE_LONG = auto()
    """It would have to wait at this site, which is a reason to ask others first."""
    BUSY = auto()
    """This site cannot take it."""
    WORKER_LOST = auto()
    """Its worker has ended, and it may run again."""
    WORKER_CHANGED = auto()
    """Its worker had ended or given up the model before the request's turn came."""

    UNREACHED = auto()
    """It was not sent, or the site is dead."""
    LINK_FULL = auto()
    """This site has sent as many requests as it may."""
    REFUSED = auto()
    """The site may not answer it."""
    GONE = auto()
    """The site does not have the version any more."""
    DECLINED = auto()
    """The site has no room for it."""
    BROKEN = auto()
    """The connection broke after it was sent."""
    MOVED = auto()
    """The site has another address now."""


class Expectation(NamedTuple):
    """What the converted request says about the time that its model may take."""

    at: float
    usual_s: float
    text_until: float
    is_embedding: bool = False


@dataclass(slots=True, eq=False)
class Attempt:
    """One entry of the log. Its driver adds what happens; no fact is taken back. Times are monotonic seconds."""

    target: Target
    reason: Reason
    started_at: float
    verdict: Verdict | None = None
    """None while it runs."""
    result: Any = None
    """The response, or the exception."""
    status: int = 0
    """The HTTP status that stands for the result."""
    piece_at: float = 0.0
    """When the latest piece of its answer came, keepalives included; 0 if none has."""
    has_content: bool = False
    """A piece has had real content, such as a token."""
    is_offering: bool = False
    """It holds pieces for the caller, and waits to be chosen."""
    has_sent: bool = False
    """The caller has got a piece, so nothing else can answer."""
    health: outlier_detection.Attempt[Host] | None = None
    """Set once a site has the request."""
    earlier: tuple[outlier_detection.Attempt[Host], ...] = ()
    """``health`` of the request's former attempts."""
    has_reached_site: bool = False
    """For a model version: a site has got the request."""
    expectation: Expectation | None = None


@read_only
class ModelPlan:
    """The models that may answer in place of the requested one."""

    fallbacks: tuple[RoutingRequest, ...] = ()
    waits_for_first: bool = True
    """False if the requested model keeps hanging, so that its fallback starts together with it."""


class InternalCallPlan(Enum):
    """A call that the site makes for itself."""

    LOOKUP = auto()
    """It needs the metadata of a model that it does not serve."""
    LOADING_CALL = auto()
    """A model's code calls another model while it is being loaded."""


@dataclass(slots=True)
class AttemptLog:
    """What was tried for one request, in the order in which it was started."""

    models: ModelPlan | None = None
    """Set if the log lists model versions, and None if it lists sites."""
    attempts: list[Attempt] = field(default_factory=list)
    chosen_at: float = 0.0
    """When ``choose`` was last asked."""
    errand: InternalCallPlan | None = None
    """Set if the log is not that of an application's request."""


# --- steps ---------------------------------------------------------------------------------------
@read_only
class Start:
    """Begin an attempt. Others go on, except ``stops``."""

    target: Target
    reason: Reason = Reason.NEXT
    look_at: float = NEVER
    """When to ask again, if nothing happens before."""
    stops: Attempt | None = None
    refused: Reason | None = None
    """A retry or hedge was due, but its budget is used up."""


@read_only
class Wait:
    """Let the attempts run, except ``stops``."""

    look_at: float = NEVER
    stops: Attempt | None = None
    refused: Reason | None = None


@read_only
class Deliver:
    """The caller gets this attempt's result, or its pieces if it still runs. All others are stopped."""

    winner: Attempt
    refused: Reason | None = None


@read_only
class Fail:
    """The caller gets this error. All attempts are stopped."""

    error: AtollError
    refused: Reason | None = None


Step = Start | Wait | Deliver | Fail

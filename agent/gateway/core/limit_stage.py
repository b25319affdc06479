"""The stage at which a request that enters the fleet here is held to the rates and quotas of its application."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from collections.abc import Callable, Mapping
from typing import Generic, NamedTuple, Protocol, TypeVar

from agent.foundation.errors import Busy
from agent.logic.routing.text_length import TextOutline
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.limit_messages import CoordinatorUnreachable, Grants, LimitReports, LimitsResumed, ReportsRequest


class Permit(Protocol):
    """What a request holds of its application's limits until it ends."""

    @property
    def model(self) -> KnownModel:
        """The one that it was admitted for."""

    @property
    def wait(self) -> object | None:
        """Set as long as the request waits for a slot."""

    @property
    def limits_concurrency(self) -> bool:
        """Whether the application has ``requests_at_once``."""

    def expect(self, text: TextOutline) -> None:
        """Hold what the request may take, now that it is read."""

    def write_headers(self) -> dict[str, str]:
        """Return the response's headers that say what is left."""


P = TypeVar("P", bound=Permit)


class CallRefusal(NamedTuple):
    """The response to a call that is beyond a limit."""

    body: bytes
    retry_after: str | None


class RunLimits(Protocol[P]):
    """Holds the calls that a model's code makes in one run to the token limits of the application."""

    refusal: CallRefusal | None
    """Set if a limit has refused the latest call, or one that the called model's code has made."""

    async def admit(self, model: KnownModel, *, is_stream: bool = False) -> P:
        """Begin a call, or raise ``OverLimit``. ``finish`` must follow."""

    def finish(self, permit: P, tokens: int) -> None:
        """End a call that has taken so many tokens."""

    def close(self) -> None:
        """Free what the run has held."""


class LimitStage(Generic[P]):
    """Cannot enforce a limit, so it refuses whatever one applies to. A feature replaces it."""

    def __init__(self) -> None:
        self.entries: Mapping[str, ApplicationEntry] = {}
        """Only those with limits."""
        self.post: Callable[[LimitReports], None] = lambda _: None

    def set_entries(self, entries: Mapping[str, ApplicationEntry]) -> None:
        """Apply these limits from the next request on."""
        self.entries = {name: entry for name, entry in entries.items() if entry.has_limits}

    def admit(self, application: str, model: KnownModel) -> P:
        """Begin a request of an application in ``entries``, or refuse it. ``finish`` must follow."""
        raise _cannot_enforce(application)

    def limit_calls(self, application: str, caller: P | None) -> RunLimits[P] | None:
        """Return what limits the calls of a run, also if another site has admitted its request; None if nothing does.

        ``caller``: what the run's own request holds, if it was admitted at this site.
        """
        entry = self.entries.get(application)
        if entry is not None and (entry.tokens_per_minute or entry.tokens_per_day or entry.tokens_per_month):
            raise _cannot_enforce(application)
        return None

    async def wait_for_slot(self, permit: P, deadline: float) -> None:
        """Return when the request is admitted, or raise ``OverLimit``."""

    def finish(self, permit: P, prompt_tokens: int, answer_tokens: int, *, is_billed: bool) -> None:
        """Free what a request has held."""

    def take_place(self, application: str) -> None:
        """Work begins that needs no admission. ``free_place`` must follow."""

    def free_place(self, application: str) -> None:
        """End what ``take_place`` has begun."""

    def charge(self, application: str, tokens: int) -> None:
        """Tokens have become known after their request's end."""

    def receive(self, message: Grants | ReportsRequest | LimitsResumed | CoordinatorUnreachable) -> None:
        """Handle a message of the control process."""

    def flush(self) -> bool:
        """Report soon what the coordinators lack of any quota, and return whether they have confirmed all."""
        return True

    def close(self) -> None:
        """The gateway stops."""


def _cannot_enforce(application: str) -> Busy:
    return Busy(
        f"this site cannot enforce the limits of application {application}",
        why="its program lacks the feature for that",
        mend="ask another site",
    )

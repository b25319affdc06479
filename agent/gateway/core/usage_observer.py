"""Where the gateway tells of the usage of applications, and learns that a retired site can report none."""

from collections.abc import Callable

from agent.gateway.core.request_outcomes import RequestOutcome
from agent.wire.usage_records import UsageCounted


class UsageObserver:
    """Counts nothing. A feature replaces it."""

    def __init__(self) -> None:
        self.is_closed = False
        """The site is about to be retired, so it refuses the requests whose usage nobody would get."""
        self.is_revoked = False
        self.is_shut_out = False
        """The site was revoked while it was away, and knows that only from the refusals of the others."""
        self.under_way = 0
        """The requests that began before the site was closed, and whose figures are still to come."""

    @property
    def is_retired(self) -> bool:
        """Whether no report will have the requests that begin now."""
        return self.is_closed or self.is_revoked or self.is_shut_out

    def note(
        self,
        outcome: RequestOutcome,
        now: float,
        *,
        residency: tuple[str, ...] = (),
        is_refused_outside: bool = False,
        has_met_target: bool | None = None,
        requests: int = 1,
        is_unmeasured: bool = False,
    ) -> None:
        """A request that has entered the fleet here has ended at the Unix time ``now``.

        ``residency``: that of the application, for a request that was refused before it had labels.
        ``is_refused_outside``: it got 403, or 429 for a limit, at a site that this residency excludes.
        ``requests``: 0 to add figures to a request that is counted already; ``is_unmeasured``: some are still missing.
        """

    def hand_over(self, post: Callable[[UsageCounted], None]) -> None:
        """Pass on what was counted."""

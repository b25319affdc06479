"""An application's entry in the catalog: what it may use, how much of it, and how quickly it is to be answered."""

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.wire.catalog_documents import Body, Pattern
from agent.wire.documents.file_tables import IS_PATTERN, Places
from agent.wire.membership_records import Counter, Jurisdictions, Name
from agent.wire.messagepack_codec import AtMost, Range

APPLICATION: Literal["application"] = "application"
SHARE_MAX: Final = 1000
MODELS_MAX: Final = 64
"""As many as a token has scopes; a pattern stands for more."""
LIMIT_MAX: Final = 2**53
"""JavaScript reads larger numbers wrongly."""
TARGET_MS_MAX: Final = 86_400_000.0
TARGET_SHARE: Final = 0.95


@dataclass(frozen=True, slots=True)
class ApplicationEntry(Body):
    """The terms for all requests whose token has this name. A limit or a target of 0 means that there is none.

    A new kind of restriction needs a new kind of document, or older sites would admit requests without it.
    """

    kind: Literal["application"]
    name: Name
    models: Annotated[tuple[Pattern, ...], AtMost(MODELS_MAX)] = ()
    """Patterns of the models that it may run; empty: all that its token's scopes allow."""
    residency: Jurisdictions = ()
    """Where its requests may be answered; empty: anywhere."""
    share: Annotated[int, Range(1, SHARE_MAX)] = 1
    """Its weight in the queues of a busy site."""

    # Limits for the whole fleet. Tokens are those of prompts and answers together.
    requests_per_minute: Counter = 0
    tokens_per_minute: Counter = 0
    requests_at_once: Counter = 0
    requests_per_day: Counter = 0
    tokens_per_day: Counter = 0
    requests_per_month: Counter = 0
    tokens_per_month: Counter = 0

    first_token_ms: Annotated[float, Range(0.0, TARGET_MS_MAX)] = 0.0
    """Latency target for the first token."""
    answer_ms: Annotated[float, Range(0.0, TARGET_MS_MAX)] = 0.0
    """Latency target for the whole answer."""
    target_share: Annotated[float, Range(0.0, 1.0)] = TARGET_SHARE
    """The part of its requests that is to meet the targets."""

    is_active: bool = True
    """False withdraws it; documents are never deleted."""

    @property
    def has_limits(self) -> bool:
        """Whether any rate or quota is set."""
        rates = (self.requests_per_minute, self.tokens_per_minute, self.requests_at_once)
        quotas = (self.requests_per_day, self.tokens_per_day, self.requests_per_month, self.tokens_per_month)
        return any(rates) or any(quotas)


# A file cannot say 0, which could mean either "nothing" or "no limit".
_Limit = Annotated[int, Between(1, LIMIT_MAX)]
_Target = Annotated[float, Between(1.0, TARGET_MS_MAX)]


@dataclass(frozen=True, slots=True)
class ApplicationTable:
    """``[application.NAME]``."""

    models: Annotated[tuple[str, ...], LengthLimit(MODELS_MAX), Each(IS_PATTERN)] = ()
    residency: Places = ()
    share: Annotated[int, Between(1, SHARE_MAX)] = 1
    requests_per_minute: _Limit = 0
    tokens_per_minute: _Limit = 0
    requests_at_once: _Limit = 0
    requests_per_day: _Limit = 0
    tokens_per_day: _Limit = 0
    requests_per_month: _Limit = 0
    tokens_per_month: _Limit = 0
    first_token_ms: _Target = 0.0
    answer_ms: _Target = 0.0
    target_share: Annotated[float, Between(0.01, 1.0)] = TARGET_SHARE
    is_active: bool = True

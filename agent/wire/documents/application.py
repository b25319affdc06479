"""An application's entry in the catalog: what it may use, how much of it, and how quickly it is to be answered."""

import re
from typing import Annotated, Final, Literal
from zoneinfo import available_timezones

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Each, LengthLimit, Matches
from agent.foundation.valid_name_patterns import NAME
from agent.wire.catalog_documents import Body, Pattern
from agent.wire.documents.file_tables import IS_PATTERN, Places
from agent.wire.membership_records import Counter, Identifier, Jurisdictions, Name
from agent.wire.messagepack_codec import AtMost, Range

APPLICATION: Literal["application"] = "application"
TOKEN: Literal["token"] = "token"  # noqa: S105 - the name of a kind
SHARE_MAX: Final = 1000
MODELS_MAX: Final = 64
"""As many as a token has scopes; a pattern stands for more."""
LIMIT_MAX: Final = 2**53
"""JavaScript reads larger numbers wrongly."""
TARGET_MS_MAX: Final = 86_400_000.0
TARGET_SHARE: Final = 0.95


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
    """False ends all tokens of this name, so that none is left without its terms; documents are never deleted."""
    time_zone: Name = "UTC"
    """In which the days and months of its quotas begin."""

    @property
    def has_limits(self) -> bool:
        """Whether any rate or quota is set."""
        rates = (self.requests_per_minute, self.tokens_per_minute, self.requests_at_once)
        quotas = (self.requests_per_day, self.tokens_per_day, self.requests_per_month, self.tokens_per_month)
        return any(rates) or any(quotas)

    @property
    def is_restricting(self) -> bool:
        """Whether it forbids anything that a token alone would allow."""
        return bool(self.models or self.residency or self.has_limits or not self.is_active)


class EntryToken(Body):
    """One token of an application that has an entry.

    It is no ``Scope``, which older sites would accept without the entry's terms. It is no part of the entry either,
    so that neither an old file nor a rollback brings a revoked token back.
    """

    kind: Literal["token"]
    name: Name
    """Its ``token_id``."""
    application: Name
    hash: Identifier
    """SHA-256 of the token. The further fields are as in ``Scope``."""
    scopes: Annotated[tuple[Annotated[str, AtMost(70)], ...], AtMost(64)]
    expires_at_s: Counter = 0
    jurisdictions: Jurisdictions = ()
    is_active: bool = True


def token_id(digest: bytes) -> str:
    """Return the public name of the token with this hash."""
    return digest[:6].hex()


def _not_empty(value: object) -> str | None:
    return None if value else "is empty, which could mean none or all; leave it out to allow all"


def _is_shared_zone(name: str) -> str | None:
    if name == "UTC" or name in available_timezones() - {"localtime"}:  # that one differs from site to site
        return None
    return 'names no time zone; write one like "Europe/Berlin"'


IS_APPLICATION: Final = Matches(
    re.compile(f"(?!(?:local|others|page)$){NAME.pattern}"),
    "it must be lower-case letters, digits and . _ - (at most 64), and not local, others or page",
)
# A file cannot say 0, which could mean either "nothing" or "no limit".
_Limit = Annotated[int, Between(1, LIMIT_MAX)]
_Target = Annotated[float, Between(1.0, TARGET_MS_MAX)]


class ApplicationTable(Struct):
    """``[application.NAME]``."""

    models: Annotated[tuple[str, ...], LengthLimit(MODELS_MAX), Each(IS_PATTERN), _not_empty] = ()
    residency: Annotated[Places, _not_empty] = ()
    share: Annotated[int, Between(1, SHARE_MAX)] = 1
    requests_per_minute: _Limit = 0
    tokens_per_minute: _Limit = 0
    requests_at_once: _Limit = 0
    requests_per_day: _Limit = 0
    tokens_per_day: _Limit = 0
    requests_per_month: _Limit = 0
    tokens_per_month: _Limit = 0
    time_zone: Annotated[str, _is_shared_zone] = "UTC"
    first_token_ms: _Target = 0.0
    answer_ms: _Target = 0.0
    target_share: Annotated[float, Between(0.01, 1.0)] = TARGET_SHARE
    is_active: bool = True

"""The tokens with which applications call a site."""

from agent.foundation.json_object import JsonObject


class TokenRow(JsonObject):
    """A token, without its secret. Times are Unix seconds."""

    name: str
    id: str = ""
    scopes: list[str]
    created_at: float
    expires_at: float | None
    revoked_at: float | None
    state: str
    """``valid``, ``ended``, ``revoked``, ``suspended``, or ``elsewhere`` if only other sites accept it."""
    is_fleet: bool


class TokenList(JsonObject):
    """``GET /1/applications/tokens``."""

    tokens: list[TokenRow]


class ChangedToken(TokenRow):
    """``POST /1/applications/revoke``."""

    is_in_force: bool
    """The gateway has confirmed the change. Otherwise it follows within moments."""
    warning: str = ""
    """Too few witnesses have acknowledged a revocation."""


class NewToken(ChangedToken):
    """``POST /1/applications/tokens``."""

    token: str
    """The secret itself, which is told nowhere else."""


class OperatorToken(JsonObject):
    """``GET /1/applications/operator-token``."""

    token: str
    """For the operator's own requests, until the agent restarts."""


class TokenSites(JsonObject):
    """``GET /1/applications/sites``."""

    older: list[str]
    """The sites whose release knows no entries of applications."""
    absent: list[str]
    within: int
    """How many sites are within the request's residency."""

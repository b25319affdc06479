"""The trust log, join tokens, and the people who have keys. Ids and hashes are in hexadecimal."""

from agent.foundation.json_object import JsonObject


class TrustEntryRow(JsonObject):
    """One entry of the log, in words."""

    height: int
    at: float
    by: str
    action: str
    text: str


class BranchRow(JsonObject):
    """One branch of a forked log."""

    number: int
    first: str
    tip: str
    height: int
    is_shown: bool
    entries: list[TrustEntryRow]


class ForkReport(JsonObject):
    """Where the log has forked."""

    height: int
    branches: list[BranchRow]


class IssuerRow(JsonObject):
    """An issuer's key, with the id and name of the site that keeps it."""

    id: str
    site: str
    name: str
    expires_at: float
    certified: list[str]
    """The sites whose present certificates it has signed."""
    is_retired: bool = False


class RevokedKey(JsonObject):
    """A key that every site refuses."""

    id: str
    name: str
    reason: str
    kind: str
    """``site`` or ``issuer``."""


class CertifiedSite(JsonObject):
    """A member, even with an expired certificate."""

    id: str
    name: str
    issuer: str
    self_: bool
    is_away: bool = False


class LogReport(JsonObject):
    """What the trust log says."""

    height: int
    head: str
    doubt: str
    """Why the log may be older than it was."""
    fork: ForkReport | None
    issuers: list[IssuerRow]
    admins: list[str]
    admin_names: dict[str, str] | None = None
    """By id, if any admin has a name."""
    revoked: list[RevokedKey]
    jurisdictions: list[str]
    law: str
    """The digest of the jurisdictions, groups and policies, as audit entries have it."""
    groups: dict[str, list[str]]
    entries: list[TrustEntryRow]


class Trust(LogReport):
    """``GET /1/trust``."""

    own_issuer: str
    """The id of this site's issuer key, if it has one."""
    sites: list[CertifiedSite]


class RootCertificate(JsonObject):
    """``GET /1/root-certificate``."""

    certificate: str


class TrustEntries(JsonObject):
    """``GET /1/trust/entries``: each entry, packed and in base64."""

    entries: list[str]


class SubmittedEntry(JsonObject):
    """What has become of one entry."""

    accepted: bool
    reason: str


class SubmittedEntries(JsonObject):
    """``POST /1/trust/entries``."""

    results: list[SubmittedEntry]


class PackedIssuerRequest(JsonObject):
    """``POST /1/trust/issuer-request``, in base64."""

    request: str


class CreatedToken(JsonObject):
    """``POST /1/tokens``, and the question ``token``."""

    token: str
    warning: str = ""


class CreatedTokens(JsonObject):
    """``POST /1/tokens/many``: a token for each site, in their order."""

    tokens: list[str]
    warning: str = ""


class PublisherRow(JsonObject):
    """One publisher. Times are Unix seconds."""

    name: str
    id: str
    state: str
    is_active: bool
    models: list[str]
    sites: list[str]
    regions: list[str]
    tiers: list[str]
    place: str
    uses: list[str]
    upstreams: list[str]
    may_submit_jobs: bool
    expires_at: int | None
    accept_by: int | None
    """When its invitation expires."""


class NamedKey(JsonObject):
    """Somebody's name, and the id of their key."""

    name: str
    id: str


class People(JsonObject):
    """``GET /1/people``: who has a role besides the admins."""

    publishers: list[PublisherRow]
    submitters: list[NamedKey]
    reviewers: list[NamedKey]
    viewers: list[NamedKey]
    groups: list[list[str]]
    """Each group of a sign-in proxy, and its role."""

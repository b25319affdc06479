"""Messages about the end of a site's audit log, signed by the site and by witnesses."""

from dataclasses import dataclass

from agent.wire.membership_records import Counter, Identifier, Signature, Site


@dataclass(frozen=True, slots=True)
class AuditHead:
    """The last entry of a site's audit log at some time."""

    site: Site
    sequence: Counter
    hash: Identifier
    at_ms: Counter
    """Unix time by the site's own clock, milliseconds."""


@dataclass(frozen=True, slots=True)
class Testimony:
    """A site's signed statement of where its audit log ends."""

    head: AuditHead
    signature: Signature
    """By ``head.site``, over ``audit.witnesses.signed_part``."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Another site's signed confirmation that it has seen a testimony."""

    testimony: Testimony
    witness: Site
    seen_ms: Counter
    """Unix time by the witness's clock, milliseconds."""
    signature: Signature
    """By ``witness``, over ``audit.witnesses.seen_part``."""

"""Messages about the end of a site's audit log, signed by the site and by witnesses."""

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Identifier, Signature, Site


class AuditHead(Struct):
    """The last entry of a site's audit log at some time."""

    site: Site
    sequence: Counter
    hash: Identifier
    at_ms: Counter
    """Unix time by the site's own clock, milliseconds."""


class SignedAuditHead(Struct):
    """A site's signed statement of where its audit log ends."""

    head: AuditHead
    signature: Signature
    """By ``head.site``, over ``audit.witnesses.signed_part``."""


class Receipt(Struct):
    """Another site's signed confirmation that it has seen a testimony."""

    testimony: SignedAuditHead
    witness: Site
    seen_ms: Counter
    """Unix time by the witness's clock, milliseconds."""
    signature: Signature
    """By ``witness``, over ``audit.witnesses.seen_part``."""

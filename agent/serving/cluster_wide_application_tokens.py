"""Application tokens that are valid at many sites, from documents of the catalog.

A document holds an application's name, the hashes of its tokens and their scopes (``serving.token_authentication``).
The secret is created where the document is signed and is shown once. It has 256 random bits, so every site may
read the hash.
"""

from collections.abc import Iterable, Sequence

from agent.serving.token_store import RESERVED
from agent.wire.catalog_documents import Scope
from agent.wire.gateway_control_messages import ApplicationToken
from agent.wire.limits import FLEET_TOKENS_MAX
from agent.wire.residency_matching import Group, is_within


def valid_here(scopes: Iterable[Scope], jurisdiction: str, groups: Sequence[Group]) -> tuple[ApplicationToken, ...]:
    """Return the tokens that are valid at a site in ``jurisdiction``, by application.

    Tokens beyond ``FLEET_TOKENS_MAX`` are ignored. Every site ignores the same tokens.
    """
    found = [
        ApplicationToken(one.name, digest, one.scopes, float(one.expires_at_s), is_fleet=True)
        for one in sorted(scopes, key=lambda scope: scope.name)
        if one.is_active and one.name not in RESERVED and is_within(jurisdiction, one.jurisdictions, groups)
        for digest in one.tokens
    ]
    return tuple(found[:FLEET_TOKENS_MAX])

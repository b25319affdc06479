"""Application tokens that are valid at many sites, from documents of the catalog.

A document holds an application's name, the hashes of its tokens and their scopes (``serving.token_authentication``).
The secret is created where the document is signed and is shown once. It has 256 random bits, so every site may
read the hash.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from agent.foundation.errors import UsageError
from agent.logic.serving.token_store import RESERVED
from agent.wire.catalog_documents import Scope
from agent.wire.documents.application import ApplicationEntry, EntryToken
from agent.wire.gateway_control_messages import ApplicationToken
from agent.wire.limits import FLEET_TOKENS_MAX
from agent.wire.residency_matching import Group, is_within


def valid_here(scopes: Iterable[Scope], jurisdiction: str, groups: Sequence[Group]) -> tuple[ApplicationToken, ...]:
    """Return the tokens that are valid at a site in ``jurisdiction``, by application.

    Tokens beyond ``FLEET_TOKENS_MAX`` are ignored. Every site ignores the same tokens.
    """
    return _list_tokens(scope for scope in scopes if is_within(jurisdiction, scope.jurisdictions, groups))


def valid_elsewhere(
    scopes: Iterable[Scope], jurisdiction: str, groups: Sequence[Group]
) -> tuple[ApplicationToken, ...]:
    """Return the tokens that are valid only outside ``jurisdiction``. They have no scopes, since they grant nothing."""
    outside = (scope for scope in scopes if not is_within(jurisdiction, scope.jurisdictions, groups))
    return tuple(replace(token, scopes=()) for token in _list_tokens(outside))


def _list_tokens(scopes: Iterable[Scope]) -> tuple[ApplicationToken, ...]:
    found = [
        ApplicationToken(
            scope.name,
            digest,
            scope.scopes,
            float(scope.expires_at_s),
            is_fleet=True,
            jurisdictions=scope.jurisdictions,
        )
        for scope in sorted(scopes, key=lambda scope: scope.name)
        if scope.is_active and scope.name not in RESERVED
        for digest in scope.tokens
    ]
    return tuple(found[:FLEET_TOKENS_MAX])


def as_scope(token: EntryToken) -> Scope:
    """Return the document that would grant the same to an application without an entry."""
    return Scope(
        "scope",
        token.application,
        (token.hash,),
        token.scopes,
        token.expires_at_s,
        token.jurisdictions,
        token.is_active,
    )


def apply_entries(
    tokens: Iterable[ApplicationToken], entries: Mapping[str, ApplicationEntry]
) -> tuple[ApplicationToken, ...]:
    """Narrow each token to the models of its application's entry, and drop those of withdrawn entries."""
    found = []
    for token in tokens:
        entry = entries.get(token.name)
        if entry is None:
            found.append(token)
        elif entry.is_active:
            found.append(replace(token, models=entry.models))
    return tuple(found)


def require_active(entry: ApplicationEntry | None) -> None:
    """Raise ``UsageError`` if a new token of this application would be refused."""
    if entry is not None and not entry.is_active:
        raise UsageError(
            f"the application {entry.name!r} was removed",
            why="no token of its name is accepted",
            mend=f"apply [application.{entry.name}] again, or take another name",
        )


def list_unenforced(entries: Iterable[ApplicationEntry], scopes: Iterable[Scope], now_s: float) -> list[str]:
    """Return the restricted applications that have a token which releases before 0.5 accept too."""
    accepted = {scope.name for scope in scopes if scope.is_active and not 0 < scope.expires_at_s <= now_s}
    return sorted(entry.name for entry in entries if entry.is_restricting and entry.name in accepted)

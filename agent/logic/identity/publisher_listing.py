"""Describes publishers for ``atoll publisher list`` and the web UI."""

from agent.logic.identity.publisher_scope import describe_place
from agent.logic.identity.publishers import Bodies, KeyHolder, has_expired, holders_in
from agent.wire.answers.trust import PublisherRow


def present_holders(catalog: Bodies) -> list[KeyHolder]:
    """Return one key for each publisher, by name: its own, or that of an invitation which nobody has accepted."""
    holders = (holder for holder in holders_in(catalog) if not (holder.is_invitation and holder.is_claimed))
    return sorted(holders, key=lambda holder: (holder.name, not holder.publisher.is_active))


def publisher_rows(catalog: Bodies, now_ms: int) -> list[PublisherRow]:
    """Return a row for each publisher, removed ones included."""
    return [publisher_row(holder, now_ms) for holder in present_holders(catalog)]


def publisher_row(holder: KeyHolder, now_ms: int) -> PublisherRow:
    """Describe one publisher; times are Unix times, or None."""
    publisher = holder.publisher
    return PublisherRow(
        name=holder.name,
        id=holder.author.hex(),
        state=_state(holder, now_ms),
        is_active=publisher.is_active,
        models=list(publisher.models),
        sites=list(publisher.sites),
        regions=list(publisher.regions),
        tiers=list(publisher.tiers),
        place=describe_place(publisher),
        uses=list(publisher.uses),
        upstreams=list(publisher.upstreams),
        may_submit_jobs=publisher.may_submit_jobs,
        expires_at=publisher.expires_at_s or None,
        accept_by=publisher.claim_by_s if holder.is_invitation else None,
    )


def _state(holder: KeyHolder, now_ms: int) -> str:
    if not holder.publisher.is_active:
        return "removed"
    if has_expired(holder.publisher, now_ms):
        return "expired"
    if holder.is_invitation:
        return "invited" if now_ms < 1000 * holder.publisher.claim_by_s else "not accepted"
    return "valid"

"""Describes the trust log for operators and scripts."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import assert_never

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.ids import short
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.certificates import issuer_end, key_id
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import (
    Action,
    AddAdmin,
    AddIssuer,
    Genesis,
    MendFork,
    RemoveAdmin,
    RemoveIssuer,
    RevokeSite,
    SetGroup,
    SetJurisdictions,
    TrustEntry,
    read_entry,
)
from agent.wire.answers.trust import BranchRow, ForkReport, IssuerRow, LogReport, RevokedKey, TrustEntryRow
from agent.wire.catalog_documents import Policy
from agent.wire.residency_matching import rules_digest

NAMES_SHOWN_MAX = 200


def report(
    log: TrustLog, names: Mapping[bytes, str], certified: Mapping[bytes, Sequence[str]], policies: Sequence[Policy] = ()
) -> LogReport:
    """The log as plain values.

    Args:
        log: as known here.
        names: of sites, by id.
        certified: the names of the sites whose present certificate an issuer signed, by its id.
        policies: the active policies of the catalog; ``law`` covers them.
    """
    reasons = log.reasons()
    removed, revoked_names = _past(log)
    names = {**revoked_names, **names, **log.admin_names()}
    admin_names = {key.hex(): name for key, name in log.admin_names().items()}
    found = LogReport(
        height=log.height,
        head=log.head.hex(),
        doubt=log.trouble,
        fork=_fork(log, names),
        issuers=[
            IssuerRow(
                id=key.hex(),
                site=holder.site.hex(),
                name=names.get(holder.site, ""),
                expires_at=issuer_end(holder.certificate, log.root).timestamp(),
                certified=list(certified.get(key, ()))[:NAMES_SHOWN_MAX],
            )
            for key, holder in sorted(log.holders().items())
        ],
        admins=sorted(key.hex() for key in log.admins()),
        admin_names=admin_names,
        revoked=[
            RevokedKey(
                id=key.hex(),
                name=names.get(key, ""),
                reason=reasons.get(key, ""),
                kind="issuer" if key in removed else "site",
            )
            for key in sorted(log.revoked())
        ],
        jurisdictions=list(log.jurisdictions),
        law=rules_digest(log.jurisdictions, log.groups, policies).hex(),
        groups={group.name: list(group.members) for group in log.groups},
        entries=[_entry(entry, action, log, names) for entry, action in log.trunk_entries()],
    )
    if not admin_names:
        del found.admin_names
    return found


def _past(log: TrustLog) -> tuple[set[bytes], dict[bytes, str]]:
    """Removed issuers, and the names of revoked sites."""
    removed: set[bytes] = set()
    revoked_names: dict[bytes, str] = {}
    for data in log.entries():
        action = read_entry(data)[1]
        if isinstance(action, RemoveIssuer):
            removed.add(action.issuer)
        elif isinstance(action, RevokeSite) and action.name:
            revoked_names[action.site] = action.name
    return removed, revoked_names


def _fork(log: TrustLog, names: Mapping[bytes, str]) -> ForkReport | None:
    if log.fork is None:
        return None
    branches = [
        BranchRow(
            number=number,
            first=branch.first.hex(),
            tip=branch.tip.hex(),
            height=branch.tip_height,
            is_shown=number == 1,
            entries=[_entry(*read_entry(data), log, names) for data in branch.entries],
        )
        for number, branch in enumerate(log.fork.branches, start=1)
    ]
    return ForkReport(height=log.fork.height, branches=branches)


def _entry(entry: TrustEntry, action: Action, log: TrustLog, names: Mapping[bytes, str]) -> TrustEntryRow:
    content = entry.content
    return TrustEntryRow(
        height=content.height,
        at=content.at_ms / 1000,
        by="root" if content.author == log.cluster else admin_title(content.author, names),
        action=type(action).__name__,
        text=_describe(action, names),
    )


def _describe(action: Action, names: Mapping[bytes, str]) -> str:  # noqa: C901, PLR0911 - one case for each action
    """One action in words."""

    def named(site: bytes) -> str:
        name = names.get(site, "")
        return f"{name} ({short(site)})" if name else short(site)

    match action:
        case Genesis():
            return f"the cluster was founded by {named(action.site)}" if action.site else "founded"
        case AddIssuer():
            return f"{named(action.site)} may admit sites and renew certificates" if action.site else "a new issuer"
        case RemoveIssuer():
            return f"issuer key {short(action.issuer)} and all it signed are refused"
        case AddAdmin():
            return f"admin key {_raw_id(action.key)} may sign{f' as {action.name}' if action.name else ''}"
        case RemoveAdmin():
            return f"{admin_title(action.admin, names)} may no longer sign"
        case RevokeSite():
            who = f"{action.name} ({short(action.site)})" if action.name else named(action.site)
            return f"{who} is refused{f': {action.reason}' if action.reason else ''}"
        case SetJurisdictions():
            return f"jurisdictions: {', '.join(action.jurisdictions) or 'any'}"
        case SetGroup():
            return f"group {action.name}: {', '.join(action.members) or 'removed'}"
        case MendFork():
            return f"the fork is mended; {len(action.revoked)} revocations restated"
        case _:
            assert_never(action)


def _raw_id(raw: bytes) -> str:
    return short(key_id(Ed25519PublicKey.from_public_bytes(raw)))


def day(at: float) -> str:
    """A Unix time as a person reads it."""
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"

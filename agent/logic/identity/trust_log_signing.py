"""Signs entries of the trust log; keys stay with the caller.

An entry is made for the current end of the log. If the log grows before it is submitted, it must be
signed again.
"""

from datetime import datetime

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import key_id
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import MEND_REVOKED_MAX, Action, MendFork, RevokeSite, seal_entry
from agent.wire.limits import TRUST_ENTRIES_MAX


def sign_entry(log: TrustLog, action: Action, key: Ed25519PrivateKey, now: datetime) -> bytes:
    """Sign the next entry of ``log`` with the root's or an admin's key.

    Raises:
        Refused: the key may not sign this action, or the log is full or frozen.
    """
    if log.fork is not None or log.height >= TRUST_ENTRIES_MAX:
        raise Refused(
            "the trust log takes no more entries",
            why="it is frozen" if log.fork else f"it holds {TRUST_ENTRIES_MAX}",
            mend="mend the fork with the root key: atoll trust mend" if log.fork else "found a new cluster",
        )
    signer = key_id(key.public_key())
    is_admin = isinstance(action, RevokeSite) and signer in log.admins()
    if signer != log.cluster and not is_admin:
        raise Refused(
            f"{type(action).__name__} cannot be signed with this key",
            why="only the root may sign it; an admin may sign revocations only",
            mend="use the operator's root key",
        )
    return seal_entry(log.height + 1, log.head, action, key, now)


def sign_revocation(
    log: TrustLog, site: SiteId, reason: str, key: Ed25519PrivateKey, now: datetime, name: str = ""
) -> bytes:
    """Sign the revocation of ``site`` with an admin's key (or the root's)."""
    return sign_entry(log, RevokeSite(site, reason[:200], name), key, now)


def sign_mend(log: TrustLog, *, keep: bytes, root: Ed25519PrivateKey, now: datetime) -> bytes:
    """Sign the entry with which the root resolves the fork of ``log``; submit it at any site.

    It repeats the first ``MEND_REVOKED_MAX`` revocations of the dropped branches, so that they stay
    in force even if their signer is removed. The others end with their signer: to undo a flood of
    false revocations, the operator removes the admin whose key signed them.

    Args:
        log: as the submitting site knows it.
        keep: ``first`` or ``tip`` of the branch to keep.
        root: the root key.
        now: wall-clock time, with time zone.

    Raises:
        Refused: there is no fork, ``keep`` is none of its branches, or ``root`` is not the root
            key.
    """
    fork = log.fork
    if fork is None or key_id(root.public_key()) != log.cluster:
        raise Refused("nothing to mend" if fork is None else "only the root key mends a fork")
    branch = next((candidate for candidate in fork.branches if keep in (candidate.first, candidate.tip)), None)
    if branch is None:
        raise Refused("the log is not forked into such a branch", mend="see atoll trust")
    revoked = sorted(log.revoked() - log.revoked_by(branch.tip))
    action = MendFork(tuple(revoked[:MEND_REVOKED_MAX]))
    return seal_entry(branch.tip_height + 1, branch.tip, action, root, now)

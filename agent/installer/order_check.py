"""Checks what the agent asks of the installer: whoever has taken over the agent's user must not get further.

All that counts is signed by an admin, whom the cluster's root certificate vouches for, and that certificate is in a
file of root's own. A signature counts once: an older document may have been withdrawn. No version makes way for an
older one, unless that is the one that it has replaced on this machine. If the settings, which are root's too, ask for
consent, even an admin's signature is not enough.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from agent.foundation.errors import Refused
from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import Manifest, parse
from agent.logic.identity.release_signature import check_release
from agent.logic.identity.trust_log_entries import RemoveAdmin, read_entry
from agent.logic.upgrades.release_rollout import is_newer, release_id, why_no_consent
from agent.logic.upgrades.version_switch import RollbackOrdered, may_give_up
from agent.wire.catalog_documents import Release
from agent.wire.installer_messages import REMOVED_MAX, InstallerOrder, Journal, Phase

_VERSION = re.compile(r"[0-9][A-Za-z0-9.+-]{0,63}")
"""Becomes the name of a folder."""


@dataclass(frozen=True, slots=True)
class Package:
    """A package that may be installed."""

    release: Release
    signed_ms: int
    digest: Digest
    manifest: Manifest


def check_order(
    order: InstallerOrder,
    *,
    root: bytes,
    site: str,
    journal: Journal,
    present: str,
    machine: str,
    wall_s: float,
    only: str | None = None,
    aliases: Sequence[str] = (),
) -> Package | RollbackOrdered | None:
    """Return what to do; None if the order has been carried out already.

    Args:
        order: as the agent has written it.
        root: the cluster's root certificate, DER.
        site: the name in this site's certificate; empty if it has none that is valid.
        journal: of the last change.
        present: the version that is installed.
        machine: the type of this machine.
        wall_s: Unix time.
        only: ``UpgradesSection.only``, from root's file.
        aliases: the former names in this site's certificate.

    Raises:
        Refused: it is not signed as it must be, or not allowed.
        Malformed: it does not decode.
    """
    release = check_release(order.document, trust=order.trust, root=root, removed=journal.all_removed)
    if release.sites and {site, *aliases}.isdisjoint(release.sites):
        raise Refused(
            f"version {release.version} is not signed for {site or 'this site'}",
            why="" if site else "its certificate is missing or damaged",
            mend="name it in: atoll upgrade FILE --sites",
        )
    attempt, signed_ms = release_id(release), order.document.stamp.wall_ms
    if order.failure:
        return _given_up(RollbackOrdered(attempt, signed_ms, order.failure), journal, present, wall_s)
    if attempt == journal.attempt:
        return None
    if signed_ms <= journal.signed_ms:
        raise Refused(
            "a newer order of an admin has been carried out already",
            mend="sign this one anew: atoll upgrade resume --again",
        )
    if release.is_withdrawn:
        if release.version != present or journal.version != present or not journal.former:
            raise Refused(
                f"there is no version to which {present} could go back here",
                why="`atoll upgrade` did not install it, or a package has removed the former one",
                mend="install the package of the former version by hand",
            )
        _require_consent(release.version, None, only)
        return RollbackOrdered(attempt, signed_ms, "")
    _require_newer(release.version, present)
    for build in release.builds:
        if build.machine == machine:
            digest = Digest(build.manifest)
            _require_consent(release.version, digest, only)
            return Package(release, signed_ms, digest, parse(digest, order.manifest))
    raise Refused(
        f"version {release.version} has no package for {machine}",
        mend="publish it again with one for each type of machine",
    )


def _given_up(asked: RollbackOrdered, journal: Journal, present: str, wall_s: float) -> RollbackOrdered | None:
    """Check the agent's own wish to go back; None if the former version is back already."""
    if asked.attempt == journal.attempt and journal.phase is Phase.RETURNED:
        return None
    if asked.attempt != journal.attempt or not may_give_up(journal, wall_s):
        raise Refused(
            f"version {present} stays",
            why="the time to give it up is over",
            mend="an admin can withdraw it: atoll upgrade back",
        )
    # The agent may show an older signature of this attempt, such as that before a pause.
    return replace(asked, signed_ms=max(asked.signed_ms, journal.signed_ms))


def remember_removed(journal: Journal, order: InstallerOrder) -> Journal:
    """Add the admins whom the trust log in ``order``, which is checked already, removes."""
    actions = (read_entry(data)[1] for data in order.trust)
    found = [action.admin for action in actions if isinstance(action, RemoveAdmin)]
    known = tuple(dict.fromkeys([*journal.all_removed, *found]))
    return replace(journal, removed=known[:REMOVED_MAX], further_removed=known[REMOVED_MAX:])


def _require_consent(version: str, package: Digest | None, only: str | None) -> None:
    if why := why_no_consent(version, package, only):
        raise Refused("this site keeps upgrades to itself", why=why, mend="then: atoll upgrade resume --again")


def _require_newer(wanted: str, present: str) -> None:
    if not _VERSION.fullmatch(wanted):
        raise Refused(f"{wanted!r:.80} is no version")
    if not is_newer(wanted, present):
        raise Refused(
            f"version {wanted} is not newer than {present}",
            why="an old version may have faults that are known by now",
            mend="install its package by hand",
        )

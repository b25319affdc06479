"""Decides when a site backs itself up, which sites get the backup, and which older backups go."""

from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from agent.foundation.ids import SiteId
from agent.wire.backup_messages import BACKUPS_MAX, BackupDescription

LOSS_KEPT_S: Final = 90 * 86_400
"""How long the backups from before a loss stay. An operator has this long to notice that a site began empty."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A member whose release can hold backups."""

    site: SiteId
    name: str
    place: str
    is_alive: bool = True
    is_hidden: bool = False
    is_metered: bool = False
    is_named: bool = False
    """``backups.sites`` lists it."""
    declined_at: float = 0.0
    """When it has last failed to take a backup; 0 if it has not."""


def find_period(site_name: str, every_s: float, at: float) -> int:
    """Return the number of the period, of which each has one backup. Sites begin theirs at different times."""
    share = int.from_bytes(sha256(site_name.encode()).digest()[:4]) / 2**32
    return int(at / every_s + share)


def rank_holders(
    holders: Iterable[Holder], site_name: str, place: str, in_use: Collection[SiteId], *, only_named: bool
) -> list[Holder]:
    """Return the sites to ask, the best first. A metered site pays for each backup, so it must be named.

    The hash spreads a fleet's backups evenly, and leads a recovered site to the same holders.
    """

    def rank(holder: Holder) -> tuple[tuple[float, ...], bytes]:
        lot = sha256(f"{site_name} {holder.name}".encode()).digest()
        drawbacks = (
            not holder.is_alive,
            holder.is_metered,
            holder.site not in in_use,
            holder.declined_at,
            holder.is_hidden,
            holder.place != place,
        )
        return drawbacks, lot

    return sorted((holder for holder in holders if holder.is_named or not (only_named or holder.is_metered)), key=rank)


def select_surplus(
    backups: Iterable[BackupDescription], newest: BackupDescription, keep: int, wanted: Container[str] | None = None
) -> list[BackupDescription]:
    """Return the backups that may go once ``newest`` is safe, the oldest first.

    A backup only takes the place of those that it continues. So those of another history stay for ``LOSS_KEPT_S``, and
    so does the last one with samples that the site has lost. With ``wanted``, only these data sets count.
    Interim backups do not count towards ``keep``. The last one stays only while it may have files that are lacking now.
    """
    now = newest.made_at
    # A backup from the future was made with a wrong clock, and must not stay the newest for ever.
    others = sorted({*backups} - {newest}, key=lambda backup: (backup.made_at > now, -backup.made_at, backup.digest))
    kept_count = 1
    kept_samples = set(newest.samples)
    keeps_interim = bool(newest.lacking)
    surplus = []
    for backup in others:
        if backup.began_at != newest.began_at:
            if now - max(backup.made_at, newest.began_at) > LOSS_KEPT_S:
                surplus.append(backup)
            continue
        lost = (sample_set.dataset for sample_set in backup.samples if sample_set not in kept_samples)
        has_lost_samples = any(wanted is None or dataset in wanted for dataset in lost)
        is_wanted = kept_count < keep and (not backup.is_interim or (keeps_interim and not backup.lacking))
        if is_wanted or (has_lost_samples and now - backup.made_at <= LOSS_KEPT_S):
            kept_count += 1
            keeps_interim &= bool(backup.lacking)
            kept_samples.update(backup.samples)
        else:
            surplus.append(backup)
    return surplus[::-1]


def make_room(
    held: Collection[BackupDescription], arriving: BackupDescription, room_bytes: int
) -> list[BackupDescription] | None:
    """Return which of a site's backups must go so that all fit into ``room_bytes``; None if ``arriving`` cannot fit."""
    excess_bytes = sum(backup.size_bytes for backup in (*held, arriving)) - room_bytes
    surplus = select_surplus(held, arriving, keep=1)
    dropped: list[BackupDescription] = []
    while excess_bytes > 0 or len(held) - len(dropped) >= BACKUPS_MAX:
        if not surplus:
            return None
        dropped.append(surplus.pop(0))
        excess_bytes -= dropped[-1].size_bytes
    return dropped

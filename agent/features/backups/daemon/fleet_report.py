"""The last good backup of every site. For a site that is offline, its holders answer."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.features.backups.daemon.backup_status import BackupStatus
from agent.features.backups.daemon.held_backups import HeldBackups
from agent.foundation.errors import UsageError
from agent.wire.answers.backups import FleetBackups, LastBackup, SiteBackup
from agent.wire.question_types import AbsentSites, has_type
from agent.wire.questions import LAST_BACKUP

WAIT_S: Final = 20.0
"""Enough to ask some thousand sites."""
ABSENT_MAX: Final = 200
"""Their names fit into one question."""


async def tell_last_backup(
    judge: Callable[[], BackupStatus], held: HeldBackups, arguments: Mapping[str, Any], _by: str
) -> LastBackup:
    """Answer ``LAST_BACKUP``. Sizes stay here, because they tell how many samples there are."""
    if not has_type(arguments, AbsentSites):
        raise UsageError("absent: expected a list of names")
    standing = judge()
    holds = await held.find_newest(arguments.get("absent", [])[:ABSENT_MAX])
    return LastBackup(
        state=standing.state, made_at=standing.made_at, held_at=[*standing.held_at], note=standing.note, holds=holds
    )


async def list_last_backups(core: Core) -> FleetBackups:
    """Return a row for each site that has answered, and for each offline one of which another holds a backup."""
    offline = core.questions.list_offline()
    wanted = LAST_BACKUP.arguments(absent=offline[:ABSENT_MAX])
    found = await ask_fleet(
        [core.site.identity.claims.name, *living_names(core.site)],
        lambda name: core.questions.ask(name, LAST_BACKUP, wanted),
        offline=offline,
        wait_s=WAIT_S,
        sites_max=None,
    )
    rows = {}
    for name, answer in found.answers.items():
        rows[name] = SiteBackup.merge({key: value for key, value in answer.items() if key != "holds"})
        rows[name].name = name
    for name in offline[:ABSENT_MAX]:
        times = {holder: answer.holds[name] for holder, answer in found.answers.items() if name in answer.holds}
        if times:
            newest = max(times.values())
            holders = sorted(holder for holder, made_at in times.items() if made_at == newest)
            rows[name] = SiteBackup(
                state="offline", made_at=newest, held_at=holders, note="as its holders say", name=name
            )
    return FleetBackups(sites=[rows[name] for name in sorted(rows)], unanswered=found.list_unanswered())

"""What ``atoll apply``, ``diff`` and ``rollback`` do for settings resources."""

import secrets
from collections.abc import Iterable

from agent.cli.models.catalog_file_commands import warn_of_settings
from agent.cli.models.catalog_hooks import CatalogHooks
from agent.cli.shared.client import AdminClient
from agent.features.fleet_settings.cli.rollout import list_rollouts
from agent.features.fleet_settings.cli.settings_restarts import list_restart_warnings
from agent.logic.catalog.settings_documents import continued
from agent.wire.catalog_documents import ATTEMPT_BITS, Body, FleetSettings, Key


def _with_attempts(client: AdminClient, wanted: dict[Key, Body], present: dict[Key, Body]) -> dict[Key, Body]:
    """Add the attempt number to documents with settings.

    A document also gets a new number if a removed admin has signed its present version.
    """
    found = dict(wanted)
    if settings := {key: body for key, body in wanted.items() if isinstance(body, FleetSettings)}:
        rows = list_rollouts(client)
        signed = {row.name for row in rows if row.is_signed}
        for key, body in settings.items():
            former = present.get(key) if key.name in signed else None
            former = former if isinstance(former, FleetSettings) else None
            found[key] = continued(body, former, secrets.randbits(ATTEMPT_BITS))
    return found


def _warn_of_unmatched_sites(client: AdminClient, bodies: Iterable[Body]) -> None:
    """Name the sites, regions and labels of published settings that no site has."""
    if names := {body.name for body in bodies if isinstance(body, FleetSettings)}:
        for row in list_rollouts(client, warnings="1"):
            for warning in row.warnings if row.name in names else ():
                warn_of_settings(row.name, warning)


def _is_unproven(client: AdminClient, present: Body) -> bool:
    if not isinstance(present, FleetSettings):
        return False
    rows = list_rollouts(client, name=present.name)
    return any(row.is_stopped or row.is_held for row in rows)


HOOKS = CatalogHooks(
    complete=_with_attempts,
    list_warnings=list_restart_warnings,
    is_unproven=_is_unproven,
    after_apply=_warn_of_unmatched_sites,
)

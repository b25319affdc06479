"""Finds a feature of the control process that does not load, although no site may have needed it yet.

``atoll doctor`` calls ``import_features``. An agent on trial after an upgrade runs this module as a process, so that
the code does not stay in its memory.
"""

from typing import Final

from agent.daemon.core.feature_interface import load_wiring
from agent.drivers.system.feature_registry import list_features, load_all
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.foundation.errors import AtollError
from agent.foundation.feature_manifest import Manifest, OnDemand, Reference

CHECK_S_MAX: Final = 120.0


def import_features() -> None:
    """Import all that the control process may wire."""
    load_all(_list_references)
    for feature in list_features():
        for wiring in feature.manifest.daemon.wirings:
            reference = wiring.wire if isinstance(wiring, OnDemand) else wiring
            load_wiring(feature.qualify(reference), is_on_demand=isinstance(wiring, OnDemand))


def _list_references(manifest: Manifest) -> list[Reference]:
    references = [*manifest.machines, *manifest.daemon.capabilities]
    references += (part.subclass for part in manifest.parts if part.subclass.startswith(("daemon.", "drivers.")))
    references += (wiring.dormant for wiring in manifest.daemon.wirings if isinstance(wiring, OnDemand))
    return references


async def require_features() -> None:
    """Raise if a feature does not load, which ends the agent, so that the installer goes back to the former version."""
    outcome = await run_process_async(module_command(__name__), CHECK_S_MAX)
    if outcome.status == 1:  # an exception; a machine that is short of time or memory says nothing about the version
        raise AtollError("a feature of this version does not load", why=outcome.reason)


if __name__ == "__main__":
    import agent.gateway.grpc.service  # noqa: F401 - the gateway loads it only for its first gRPC client

    import_features()

"""Finds the metadata of a model's default version, at this site or another, for a push to compare with."""

from contextlib import closing
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.drivers.processes.gateway_client import GatewayClient
from agent.foundation.errors import AtollError
from agent.wire.answers.publishing import ServedMetadata
from agent.wire.internal.calls import Caller

JURISDICTIONS_MAX: Final = 64
"""As many as a request may name."""


def list_callers(core: Core, application: str, model: str) -> tuple[Caller, Caller]:
    """Return a caller for this site and one for any site; they are for requests without data."""
    site = core.site
    members = [member for member in site.swim.members().values() if member.state == "alive"]
    identities = (site.identity, *filter(None, (site.identities.get(member.site) for member in members)))
    anywhere = sorted({identity.claims.jurisdiction for identity in identities})
    at_any_site = Caller(application, residency=tuple(anywhere[:JURISDICTIONS_MAX]))
    if model.partition(":")[0] in site.placement.loadable:  # a caller for this site would have a copy made here
        return at_any_site, at_any_site
    return Caller(application), at_any_site


async def find_served_metadata(core: Core, model: str) -> ServedMetadata:
    """Ask this site first, and then any other."""
    version = core.site.versions.deployed().get(model)
    if version is None:
        return ServedMetadata()
    problem = ""
    with closing(GatewayClient(core.settings.calls_socket)) as client:
        for caller in dict.fromkeys(list_callers(core, "push", model)):
            try:
                return ServedMetadata(metadata=(await client.metadata(model, caller)).body.decode())
            except AtollError as error:
                problem = str(error)
    return ServedMetadata(problem=problem)

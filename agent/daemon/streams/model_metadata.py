"""Fetches the metadata of a stream's model for ``atoll apply``, also if only other sites serve it."""

import asyncio
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from typing import Final

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.drivers.processes.gateway_client import GatewayClient
from agent.foundation.errors import AtollError
from agent.wire.internal.calls import Caller

WITHIN_S: Final = 5.0
"""A model that is still loading must not hold up the command; the sites check the stream anyway."""
JURISDICTIONS_MAX: Final = 64
"""As many as a request may name."""


async def model_metadata(core: Core, model: str, source: str) -> Json:
    """Keys: ``metadata``, empty if no site tells it, and whether a matching source of this site ``has_frames``."""
    urls = [part.url for name, part in core.settings.sources.items() if fnmatchcase(name, source)]
    found = {"metadata": "", "has_frames": any(url and not url.lower().startswith("mqtt") for url in urls)}
    identities = (core.site.identity, *filter(None, map(core.site.identities.get, core.site.swim.members())))
    anywhere = sorted({identity.claims.jurisdiction for identity in identities})  # the request holds no data
    with closing(GatewayClient(core.settings.calls_socket)) as client, suppress(TimeoutError):
        async with asyncio.timeout(WITHIN_S):
            for residency in ((), tuple(anywhere[:JURISDICTIONS_MAX])):
                with suppress(AtollError):
                    answer = await client.metadata(model, Caller("stream-check", residency=residency))
                    return found | {"metadata": answer.body.decode()}
    return found

"""Fetches the metadata of a stream's model for ``atoll apply``, also if only other sites serve it."""

from contextlib import closing, suppress
from fnmatch import fnmatchcase
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.models.served_metadata import list_callers
from agent.drivers.processes.gateway_client import GatewayClient
from agent.drivers.system.link_timeouts import link_timeout
from agent.features.streams.logic.answers import ModelOfStream
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import AtollError

WITHIN_S: Final = 5.0
"""A model that is still loading must not hold up the command; the sites check the stream anyway."""


async def model_metadata(core: Core, model: str, source: str) -> ModelOfStream:
    """Return what a stream of this model and source is checked against."""
    urls = [part.url for name, part in core.settings.get_tables(SourceSection).items() if fnmatchcase(name, source)]
    has_frames = any(url and not url.lower().startswith("mqtt") for url in urls)
    with closing(GatewayClient(core.settings.calls_socket)) as client, suppress(TimeoutError):
        async with link_timeout(WITHIN_S, core.site.swim.slowest_link_s()):
            for caller in list_callers(core, "stream-check", model):
                with suppress(AtollError):
                    answer = await client.metadata(model, caller)
                    return ModelOfStream(metadata=answer.body.decode(), has_frames=has_frames)
    return ModelOfStream(metadata="", has_frames=has_frames)

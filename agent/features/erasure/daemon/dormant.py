"""What wakes the erasures for the fleet."""

import os
from typing import Final

from aiohttp import web

from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.features.erasure.settings import ErasureSection
from agent.foundation.state_entries import StateFolder
from agent.wire.erasure_messages import ErasureCall


def _is_used(core: Core) -> bool:
    settings = core.settings
    folders = (settings.samples_dir, settings.state_dir / StateFolder.ERASURES)
    return settings.get_section(ErasureSection).is_given or any(map(os.path.exists, folders))


DORMANT: Final = Dormant(
    is_used=_is_used,
    routes=[
        web.post("/1/erasures/draft", WAKE),
        web.post("/1/erasures", WAKE),
        web.post("/1/erasures/{id}/receipt", WAKE),
        web.get("/1/erasures", WAKE),
    ],
    calls=[ErasureCall],
)

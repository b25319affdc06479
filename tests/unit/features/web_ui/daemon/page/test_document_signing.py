"""Signing what the page drafts."""

import base64
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.features.web_ui.daemon.page.document_signing import routes
from agent.foundation.errors import Refused
from agent.wire.catalog_documents import Deployment, Release, Rollout, Stamp, Unsigned
from agent.wire.documents.kinds import BODIES
from agent.wire.messagepack_codec import unpack

RELEASE = Release("release", "atoll", "0.2.0", (), (), Rollout())
DEPLOYMENT = Deployment("m", "1", ())


async def prepared(body: object) -> Any:
    """What a browser with the key of an admin is given to sign."""
    operations: Any = SimpleNamespace(stamp=lambda: Stamp(5, 0))
    found = routes(operations, Path("none.key"))
    (prepare,) = [route.handler for route in found if route.path == "/sign/prepare"]
    given = {"bodies": [base64.b64encode(BODIES.pack(body)).decode()], "admin": "ab" * 32}
    request: Any = SimpleNamespace(read=AsyncMock(return_value=json.dumps(given)))
    return json.loads((await prepare(request)).body)["unsigned"]


async def test_a_browser_signs_documents_but_no_version_of_the_agent() -> None:
    (text,) = await prepared(DEPLOYMENT)
    assert unpack(Unsigned, base64.b64decode(text)).body == BODIES.pack(DEPLOYMENT)
    with pytest.raises(Refused, match="browsers do not sign versions of the agent"):
        await prepared(RELEASE)

"""Finds the models that a Python model calls, so that an operation can name the work that depends on them."""

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.holdings import Change
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import parse_bundle

_CALL = re.compile(rb"""\bmodels(?:\.(\w+)|\[["']([\w.:-]+)["']\])""")


async def affected_model(core: Core, change: Change, model: str) -> str:
    """Describe ``model`` if the change affects it, or a model that its code calls by name; otherwise return ""."""
    if change.affects(model):
        return model
    versions = [item.version for item in core.site.site_models.items.values() if item.version.kind.needs_approval]
    seen = {model}
    callers = {model}
    while codes := {code.manifest for code in versions if callers & {code.name, f"{code.name}:{code.version}"}}:
        callers = await asyncio.to_thread(_called_by, core, codes) - seen
        if lost := sorted(filter(change.affects, callers)):
            return f"{model}, which calls {lost[0]}"
        seen |= callers
    return ""


def _called_by(core: Core, codes: Collection[Digest]) -> set[str]:
    called: set[str] = set()
    for digest in codes:
        with suppress(AtollError, OSError):  # code that has not arrived calls nothing yet
            for file in parse_bundle(core.blobs.path(digest).read_bytes()).files:
                if file.path.endswith(".py"):
                    called.update((name or quoted).decode() for name, quoted in _CALL.findall(file.content))
    return called

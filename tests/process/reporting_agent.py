"""``reporting_agent.py run ...``: the agent, with routes that tell what it has loaded, and that wake its features."""

import sys
from contextlib import suppress
from typing import get_args
from unittest.mock import Mock

from aiohttp import web

from agent.cli.main import main
from agent.daemon.core.dormant_feature import DormantFeature
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.feature_registry import list_features
from agent.wire.mesh_calls import CALL_DERIVES_FROM


async def list_taken_calls(feature):
    """Return the kinds of calls that the feature does not pass on. It may fail on those, which are mocks."""
    passed = set()

    async def handle(_sender, message):
        passed.add(message.__class__)

    for wrap in feature.calls:
        handle = wrap(handle)
    for kind in CALL_DERIVES_FROM:
        with suppress(Exception):
            await handle(bytes(32), Mock(spec=kind))
    return sorted(kind.__name__ for kind in CALL_DERIVES_FROM.keys() - passed)


def make_routes(core):
    def list_dormant():
        return [feature for feature in core.features if isinstance(feature, DormantFeature)]

    async def show(_):
        awake = [feature.wiring.partition(":")[2] for feature in list_dormant() if feature.wired]
        prefix = "agent.features."
        modules = [name for name, module in sys.modules.items() if not hasattr(module, "__path__")]
        of_features = [name.removeprefix(prefix) for name in modules if name.startswith(prefix)]
        at_start = [
            feature.name
            for feature in list_features()
            if any(isinstance(wiring, str) for wiring in feature.manifest.daemon.wirings)
        ]
        return web.json_response({"awake": awake, "modules": of_features, "wired_at_start": at_start})

    async def wake_all(_):
        calls = {}
        for feature in list_dormant():
            declared = [kind.__name__ for union in feature.dormant.calls for kind in get_args(union) or [union]]
            calls[feature.wiring] = {"declared": sorted(declared), "taken": await list_taken_calls(feature.wake())}
        return web.json_response(calls)

    return [web.get("/test/loaded", show), web.post("/test/wake", wake_all)]


if __name__ == "__main__":
    list_routes = Core.routes
    Core.routes = lambda core: [*list_routes(core), *make_routes(core)]
    sys.exit(main(sys.argv[1:]))

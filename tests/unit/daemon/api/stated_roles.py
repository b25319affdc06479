"""Reads from the source which role each route of the web UI states."""

import re

from agent.features.learning.logic.learning_routes import SampleRoute
from tests.unit.daemon.daemon_sources import read_daemon_source

STATED = re.compile(r'PageRoute\(\s*"(\w+)",\s*web\.(\w+)\(\s*"([^"]+)"')


def stated_roles() -> dict[str, str]:
    """The lowest role of each ``PageRoute``, by its method and path."""
    text = read_daemon_source()
    found = {f"{method.upper()} {path}": role for role, method, path in STATED.findall(text)}
    assert len(found) == len(re.findall(r"(?<!class )PageRoute\((?!route\.role|declared\.role)", text)), (
        "write each role and path as a literal"
    )
    assert text.count("PageRoute(declared.role") == 1, "add the new table of routes below"
    return found | {f"{route.method} {route.path}": route.role for route in SampleRoute if route.role}

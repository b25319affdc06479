"""A route of the gateway, with who may call it and how it is documented.

The listeners and the OpenAPI documents are made from the same routes, so the documents describe what is served.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from enum import Flag, auto
from functools import partial
from typing import Any, Literal

from aiohttp import web
from aiohttp.typedefs import Handler

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.valid_name_patterns import SCOPE
from agent.gateway.requests.authorization import ANYONE, Authorizer, Scope

_PARAMETER = re.compile(r"\{(\w+)(?::[^}]*)?\}")


class Ports(Flag):
    """The gateway's HTTP ports."""

    APPLICATIONS = auto()
    METRICS = auto()
    """The optional port for Prometheus."""
    SITES = auto()
    """The data port. Sites have certificates instead of tokens, so every member may call, whatever the scope."""


class Undocumented(Struct):
    """Leaves a route out of the OpenAPI documents."""

    reason: str


@dataclass(frozen=True, slots=True)
class Route:
    """One method of one path. A route for GET also answers HEAD."""

    method: Literal["GET", "POST", "*"]
    path: str
    handler: Handler
    scope: Scope
    openapi: dict[str, Any] | Undocumented
    """An Operation Object, such as ``openapi.operation`` returns; the document adds what path and scope imply."""
    _: KW_ONLY
    ports: Ports = Ports.APPLICATIONS
    refusal_to_sites: str = ""
    """If the route is not for other sites, they get this text with status 403 instead of 404."""
    checks_own_scope: bool = False
    """The handler authenticates and checks ``scope`` itself, as it must if the body names the model."""
    is_openai: bool = False
    """Its errors have OpenAI's form, and ``/v1/openapi.json`` describes it."""

    def __post_init__(self) -> None:
        """Refuse a scope that no token could have, so that the mistake shows even where tokens are optional."""
        if self.scope is ANYONE or self.checks_own_scope or self.ports is Ports.SITES:
            return
        needs = self.scope.needs(defaultdict(str, dict.fromkeys(self.parameters, "name")))
        if not (needs and all(map(SCOPE.fullmatch, needs))):
            raise ValueError(f"{self.method} {self.path} needs scopes that tokens can have, with names from its path")

    @property
    def parameters(self) -> list[str]:
        """The names of the path's variable parts."""
        return _PARAMETER.findall(self.path)

    @property
    def template(self) -> str:
        """The path as OpenAPI writes it, without regular expressions."""
        return _PARAMETER.sub(r"{\1}", self.path)


def served_at(port: Ports, routes: Iterable[Route], authorizer: Authorizer) -> list[web.RouteDef]:
    """Return what the listener of one port serves, with the checks of tokens."""
    served = []
    for route in routes:
        if port in route.ports:
            is_checked = port is Ports.SITES or route.checks_own_scope
            handler = route.handler if is_checked else authorizer.guard(route.scope, route.handler)
            served.append(web.route(route.method, route.path, handler))
        elif port is Ports.SITES and route.refusal_to_sites:
            served.append(web.route(route.method, route.path, partial(_refuse, route.refusal_to_sites)))
    return served


async def _refuse(text: str, _: web.Request) -> web.Response:
    raise Refused(text)

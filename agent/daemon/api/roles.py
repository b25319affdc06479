"""The roles of the web UI, and how a route or a view states the lowest role that may use it."""

from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from aiohttp import hdrs, web

from agent.daemon.api.derived import declared

Role: TypeAlias = Literal["labeller", "viewer", "reviewer", "admin"]
"""A labeller sees and labels samples, as only admins also may. Each other role may do all that the one before it may.

A viewer changes nothing, runs no model, and gets no secret, log, setting, code or trained parameter. A reviewer also
reads code and signs it; the site takes only the documents that the browser's key may sign.
"""


def may_use(role: Role, needed: Role) -> bool:
    """Whether ``role`` is ``needed`` or a higher one."""
    if needed == "labeller":
        return role in ("labeller", "admin")
    return get_args(Role).index(role) >= get_args(Role).index(needed)


class PageRoute(web.RouteDef):
    """A route that the web UI serves to ``role`` and the roles above it.

    The web UI does not serve other routes of the admin API at all, and serves its own other routes to admins only.
    No route that gives out stored keys may be a ``PageRoute``; a new token is shown once, to the admin who creates it.
    Of the data of applications, only the samples that the site's operator has consented to keep are given out, and
    only to admins and labellers. A camera's picture is for admins.
    """

    role: Role

    def __init__(self, role: Role, route: web.RouteDef) -> None:
        assert role != "viewer" or route.method == hdrs.METH_GET, "viewers change nothing"
        if role == "viewer":
            declared(route.handler)
        super().__init__(route.method, route.path, route.handler, route.kwargs)
        object.__setattr__(self, "role", role)  # the base class is frozen


@dataclass(frozen=True, slots=True)
class View:
    """An entry in the navigation of the web UI."""

    name: str
    """Its address is ``#/NAME``."""
    title: str
    module: str
    """The file in ``agent/daemon/page/static`` that exports ``mount``."""
    role: Role = "admin"
    """The lowest role that is offered the view. This protects no data; the roles of its routes do."""
    position: int = 100
    """Views with lower positions come first."""
    group: str = "Fleet"
    """The heading above it. Groups are in the order of their first views."""

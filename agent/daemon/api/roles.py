"""How a route or a view states who may use it, besides the operator at the admin socket."""

from collections.abc import Callable
from typing import Any, Literal, TypeAlias, get_args

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from agent.daemon.api.data_provenance import declared
from agent.daemon.api.logins import LoginRole
from agent.foundation.frozen_struct import Struct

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


Logins: TypeAlias = LoginRole | tuple[LoginRole, ...]


class LoginRoute(web.RouteDef):
    """A route that keys with one of these roles may call from other machines. Any other route is closed to them.

    The audit log names the person who has called it, unless it is a GET or ``is_change`` is False.
    """

    logins: frozenset[LoginRole]
    is_change: bool

    def __init__(self, logins: Logins, route: web.RouteDef, *, is_change: bool = True) -> None:
        super().__init__(route.method, route.path, route.handler, route.kwargs)
        # The base class is frozen.
        object.__setattr__(self, "logins", frozenset(logins if isinstance(logins, tuple) else [logins]))
        object.__setattr__(self, "is_change", is_change and route.method != hdrs.METH_GET)


class PageRoute(LoginRoute):
    """A route that the web UI serves to ``role`` and the roles above it.

    The web UI does not serve other routes of the admin API at all, and serves its own other routes to admins only.
    No route that gives out stored keys may be a ``PageRoute``; a new token is shown once, to the admin who creates it.
    Of the data of applications, only the samples that the site's operator has consented to keep are given out, and
    only to admins and labellers. A camera's picture is for admins.

    Logins with the same role may call it too, unless ``logins`` names others. No login is a labeller. Without any
    ``logins``, it is also closed in the web UI that a login opens.
    """

    role: Role

    def __init__(
        self, role: Role, route: web.RouteDef, *, logins: Logins | None = None, is_change: bool = True
    ) -> None:
        assert role != "viewer" or route.method == hdrs.METH_GET, "viewers change nothing"
        if role == "viewer":
            declared(route.handler)
        if logins is None:
            logins = () if role == "labeller" else role
        super().__init__(logins, route, is_change=is_change)
        object.__setattr__(self, "role", role)


def with_handler(route: web.RouteDef, handler: Handler) -> web.RouteDef:
    """Return the route with another handler, for the same callers."""
    changed = web.RouteDef(route.method, route.path, handler, route.kwargs)
    if isinstance(route, PageRoute):
        return PageRoute(route.role, changed, logins=tuple(route.logins), is_change=route.is_change)
    if isinstance(route, LoginRoute):
        return LoginRoute(tuple(route.logins), changed, is_change=route.is_change)
    return changed


class View(Struct):
    """An entry in the navigation of the web UI."""

    name: str
    """Its address is ``#/NAME``."""
    title: str
    module: str
    """The file in ``agent/features/web_ui/daemon/page/static`` that exports ``mount``."""
    role: Role = "admin"
    """The lowest role that is offered the view. This protects no data; the roles of its routes do."""
    position: int = 100
    """Views with lower positions come first."""
    group: str = "Cluster"
    """The heading above it. Groups are in the order of their first views."""
    is_used: Callable[[Any], bool] | None = None
    """Gets the ``Core``, and says whether the cluster uses the feature; if not, the menu lists the view under "More".

    It is called every second while somebody looks, so it must be quick. None: the view is always listed.
    """

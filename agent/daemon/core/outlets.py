"""Applies ``agent.training.origin_policy`` to what a feature gives out."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any, TypeVar

from aiohttp import web

from agent.daemon.api.derived import Outlet, answering, itemized
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.findings import Finding
from agent.foundation.errors import Refused
from agent.training.origin_policy import PAGE_ADMIN, VIEWER, WITHHELD, Recipient
from agent.wire.origin import Origin

T = TypeVar("T")


def guarded(outlet: Outlet[Awaitable[T]]) -> Callable[..., Awaitable[T]]:
    """Return a handler that refuses the recipients who may not get its answer."""

    async def answer(*arguments: Any) -> T:
        if not outlet.is_told():
            raise Refused(f"the answer is {WITHHELD}", mend="run the command at that site")
        return await outlet(*arguments)

    return answer


def guarded_route(route: web.RouteDef) -> web.RouteDef:
    """Guard a route that says what it derives from, as each route for viewers does."""
    return _with_handler(route, guarded(route.handler)) if isinstance(route.handler, Outlet) else route


def for_its_role(route: web.RouteDef) -> web.RouteDef:
    """Have a route of the web UI answer as for its lowest role, because all who may use it share its answers."""
    recipient = VIEWER if isinstance(route, PageRoute) and route.role != "admin" else PAGE_ADMIN
    handler = guarded_route(route).handler

    async def handle(request: web.Request) -> web.StreamResponse:
        with answering(recipient):
            return await handler(request)

    return _with_handler(route, handle)


def _with_handler(route: web.RouteDef, handler: Callable[..., Any]) -> web.RouteDef:
    """``handler`` applies the policy itself."""
    changed = web.RouteDef(route.method, route.path, itemized(handler), route.kwargs)
    return PageRoute(route.role, changed) if isinstance(route, PageRoute) else changed


def told_findings(check: Outlet[Iterable[Finding]], recipient: Recipient) -> Iterable[Finding]:
    """Yield the findings that ``recipient`` may get, with their origins. Others leave no trace: that would tell too."""
    common = () if check.is_itemized else tuple(check.origins())
    for found in check():
        finding = replace(found, origins=common) if common and not found.origins else found
        if finding.quote:
            may_quote = recipient.may_get(finding.origins, "quotes")
            finding = replace(finding, evidence=finding.evidence + f": {finding.quote}" * may_quote, quote="")
        if recipient.may_get(finding.origins):
            yield finding


def withheld_notice(origins: Iterable[Origin], recipient: Recipient) -> list[Finding]:
    """Say which findings a recipient never gets, whether there are any now or not."""
    closed = (origin for origin in origins if origin.kind != "request" and not recipient.may_get([origin]))
    names = ", ".join(sorted({origin.name for origin in closed}))
    evidence = f"any findings about {names} are {WITHHELD}; `atoll doctor` at the site shows them"
    return [Finding("withheld", "ok", evidence)] if names else []


def told_metrics(render: Outlet[str]) -> str:
    """Return the metrics that the site's monitoring may get."""
    closed = [f'{origin.kind}="{origin.name}"' for origin in render.origins() if not VIEWER.may_get([origin])]
    if not closed:
        return render()
    lines = render().splitlines(keepends=True) if render.is_itemized else []
    return "".join(line for line in lines if not any(label in line for label in closed))

"""Applies ``agent.training.origin_policy`` to what a feature gives out.

An outlet is a question, a viewer's route, a check, the status or a function for metrics. All that it gives counts as a
figure of all the feature's origins, unless it is ``Itemized``.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from aiohttp import web

from agent.daemon.api.derived import RECIPIENT, answering
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.findings import Check, Finding
from agent.foundation.errors import Refused
from agent.training.origin_policy import PAGE_ADMIN, VIEWER, WITHHELD, Detail, Recipient
from agent.wire.origin import Origin

T = TypeVar("T")
Origins: TypeAlias = Callable[[], Sequence[Origin]]
NO_DATA: Final[Origins] = tuple
"""Declares that nothing of a feature depends on rows, frames, readings or requests."""


class Itemized(partial[T]):
    """Declares that an outlet marks each part that derives from data, and that every member may get the rest.

    The marks are ``Derived`` in an answer, ``origins`` in a finding, and the label ``dataset`` in a metric.
    """


def itemized_routes(*routes: web.RouteDef) -> list[web.RouteDef]:
    """Declare the handlers of these routes ``Itemized``."""
    return [_with_handler(route, Itemized(route.handler)) for route in routes]


def guarded(
    handler: Callable[..., Awaitable[T]], origins: Origins, detail: Detail = "figures"
) -> Callable[..., Awaitable[T]]:
    """Return a handler that refuses the recipients who may not get its answer."""

    async def answer(*arguments: Any) -> T:
        if not RECIPIENT.get().may_get(origins(), detail):
            raise Refused(f"the answer is {WITHHELD}", mend="run the command at that site")
        return await handler(*arguments)

    return handler if origins is NO_DATA or isinstance(handler, Itemized) else answer


def guarded_route(route: web.RouteDef, origins: Origins) -> web.RouteDef:
    """Guard a route for viewers. Other roles are given to people so that they can work with the site."""
    is_for_viewers = isinstance(route, PageRoute) and route.role == "viewer"
    return _with_handler(route, guarded(route.handler, origins)) if is_for_viewers else route


def for_its_role(route: web.RouteDef) -> web.RouteDef:
    """Have a route of the web UI answer as for its lowest role, because all who may use it share its answers."""
    recipient = VIEWER if isinstance(route, PageRoute) and route.role != "admin" else PAGE_ADMIN

    async def handle(request: web.Request) -> web.StreamResponse:
        with answering(recipient):
            return await route.handler(request)

    return _with_handler(route, handle)


def _with_handler(route: web.RouteDef, handler: Callable[..., Any]) -> web.RouteDef:
    changed = web.RouteDef(route.method, route.path, handler, route.kwargs)
    return PageRoute(route.role, changed) if isinstance(route, PageRoute) else changed


def told_findings(check: Check, origins: Origins, recipient: Recipient) -> Iterable[Finding]:
    """Yield the findings that ``recipient`` may get, with their origins. Others leave no trace: that would tell too."""
    common = () if isinstance(check, Itemized) else tuple(origins())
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


def told_metrics(render: Callable[[], str], origins: Origins) -> str:
    """Return the metrics that the site's monitoring may get."""
    closed = [f'{origin.kind}="{origin.name}"' for origin in origins() if not VIEWER.may_get([origin])]
    if not closed:
        return render()
    lines = render().splitlines(keepends=True) if isinstance(render, Itemized) else []
    return "".join(line for line in lines if not any(label in line for label in closed))

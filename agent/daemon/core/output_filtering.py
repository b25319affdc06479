"""Applies ``agent.logic.training.origin_policy`` to what a feature gives out."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any, TypeVar

from aiohttp import web

from agent.daemon.api.data_provenance import DataOutput, answering, itemized
from agent.daemon.api.roles import PageRoute, with_handler
from agent.daemon.core.findings import Finding
from agent.daemon.core.site_questions import recipient_at
from agent.drivers.mesh.server import Handle
from agent.foundation.errors import Withheld
from agent.foundation.ids import JobId, SiteId
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import ANYONE, PAGE_ADMIN, VIEWER, WITHHELD, Recipient, job_origins, may_be_in
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import CALL_DERIVES_FROM, Call, Declined, Reply
from agent.wire.origin import RESTRICTIONS_MAX, UNKNOWN, Origin

T = TypeVar("T")
RECENT_S = 900.0
"""Longer than the five minutes of ``RecentModelRequests`` and a slow request together."""


class RecentRestrictions:
    """The residencies and floors of what the site has lately handled, since counts outlive a source or a request."""

    def __init__(self) -> None:
        self._seen_at: dict[Origin, float] = {}

    def note(self, origins: Iterable[Origin], now: float) -> list[Origin]:
        """Add those of ``origins``, and return all recent ones."""
        self._seen_at = {origin: at for origin, at in self._seen_at.items() if now - at < RECENT_S}
        for origin in origins:
            if not ANYONE.may_get([origin]):
                nameless = replace(origin, name="")
                has_room = nameless in self._seen_at or len(self._seen_at) < RESTRICTIONS_MAX
                self._seen_at[nameless if has_room else UNKNOWN] = now
        return [*self._seen_at]


def guarded(outlet: DataOutput[Awaitable[T]]) -> Callable[..., Awaitable[T]]:
    """Return a handler that refuses the recipients who may not get its answer."""

    async def answer(*arguments: Any) -> T:
        if not outlet.is_told():
            raise Withheld(f"the response is {WITHHELD}", mend="run the command at that site")
        return await outlet(*arguments)

    return answer


def guarded_route(route: web.RouteDef) -> web.RouteDef:
    """Guard a route that says what it derives from, as each route for viewers does."""
    return _with_handler(route, guarded(route.handler)) if isinstance(route.handler, DataOutput) else route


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
    return with_handler(route, itemized(handler))


def told_findings(check: DataOutput[Iterable[Finding]], recipient: Recipient) -> Iterable[Finding]:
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
    evidence = f"any check results about {names} are {WITHHELD}; `atoll doctor` at the site shows them"
    return [Finding("withheld", "not_measured", evidence)] if names else []


def told_metrics(render: DataOutput[str]) -> str:
    """Return the metrics that the site's monitoring may get."""
    closed = [f'{origin.kind}="{origin.name}"' for origin in render.origins() if not VIEWER.may_get([origin])]
    if not closed:
        return render()
    lines = render().splitlines(keepends=True) if render.is_itemized else []
    return "".join(line for line in lines if not any(label in line for label in closed))


def is_outside(site: Site, job: Job) -> bool:
    """Whether this site is outside the job's residency."""
    return bool(job.residency) and not may_be_in(
        site.identity.claims.jurisdiction, job_origins(job), site.identities.groups
    )


async def told_reply(site: Site, handle: Handle, sender: SiteId, call: Call) -> Reply:
    """Answer a call of another site with what that site may get."""
    is_about_job = CALL_DERIVES_FROM[type(call)] == "job"
    machine = site.site_jobs.machines.get(JobId(getattr(call, "job", ""))) if is_about_job else None
    if machine is None or not machine.job.residency:
        return await handle(sender, call)
    from agent.logic.federation import calls_from_outside as outside  # noqa: PLC0415 - only for jobs with a residency

    # One of these that has moved abroad has the value already, and must be able to hand it over.
    keepers = (site.me, *machine.holders, machine.value and machine.value.aggregator)
    recipient = recipient_at(site, sender)
    if sender in keepers or recipient.may_get(job_origins(machine.job)):
        reply = await handle(sender, call)
        lacks_figures = is_outside(site, machine.job) and site.me not in machine.holders
        return outside.without_reports(reply) if lacks_figures else reply
    if recipient is ANYONE:  # it may be within the residency, and would keep an incomplete value for good
        return Declined("the calling site is not known here yet")
    if not outside.is_answered(call):
        return outside.REFUSAL
    return outside.without_figures(machine.job, await handle(sender, call))

"""The audit log over the admin API.

======  ===================  ==========================================================
GET     /1/audit/verify      what is wrong with it, also by what others have witnessed
GET     /1/audit/report      ``?jurisdiction=DE&since=T&until=T``: ``{"rows", "relayed"}``
GET     /1/audit/flows       ``?since=T&until=T&site=NAME&what=MODEL``: sums for a picture
GET     /1/audit/entries     ``?after=N``: ``{"rows": [...]}``, at most a thousand
GET     /1/audit/proof       whose log it is, and its witnesses' receipts
GET     /1/audit/witnessed   ``?site=HEX``: what this site has witnessed of another's log
======  ===================  ==========================================================
"""

import math
from typing import Protocol

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer, read_hex
from agent.daemon.api.response_keepalive import answer_slowly
from agent.daemon.api.roles import PageRoute
from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES, SiteId
from agent.foundation.valid_name_patterns import JURISDICTION
from agent.logic.audit.data_flows import Selection
from agent.wire.answers.audit import AuditEntries, AuditProof, AuditReport, AuditVerification, Flows, WitnessedLog

FILTER_CHARS_MAX = 200


class Period(Struct):
    """Unix seconds, both ends included."""

    since_s: float = 0.0
    until_s: float = math.inf

    def has(self, at_s: float) -> bool:
        """Whether ``at_s`` lies in the period."""
        return self.since_s <= at_s <= self.until_s


class AuditOperations(Protocol):
    """Audit operations that the daemon implements; failures are ``AtollError``."""

    async def verify(self) -> AuditVerification:
        """Check every entry, and compare the log with what other sites have witnessed."""
        ...

    async def report(self, period: Period, jurisdiction: str) -> AuditReport:
        """Sums of the data that left, by kind, label and receiver; ``jurisdiction``: only with that label."""
        ...

    async def flows(self, selection: Selection) -> Flows:
        """What left this site and what was refused, added up for a picture."""
        ...

    async def entries(self, after: int) -> AuditEntries:
        """Stored entries after number ``after``."""
        ...

    async def proof(self) -> AuditProof:
        """What is needed to verify the entries elsewhere."""
        ...

    async def witnessed(self, site: SiteId) -> WitnessedLog:
        """What this site has witnessed of another's log."""
        ...


def routes(operations: AuditOperations) -> list[web.RouteDef]:
    """Routes of this module, for ``AdminServer.start``."""

    async def verify(request: web.Request) -> web.StreamResponse:
        return await answer_slowly(request, operations.verify())

    async def report(request: web.Request) -> web.StreamResponse:
        period = Period(_number(request, "since", 0.0), _number(request, "until", math.inf))
        label = request.query.get("jurisdiction", "")
        if label and not JURISDICTION.fullmatch(label):
            raise UsageError(f"jurisdiction: {label!r:.80} is not a jurisdiction such as DE")
        return await answer_slowly(request, operations.report(period, label))

    async def flows(request: web.Request) -> web.StreamResponse:
        since, until = _number(request, "since", 0.0), _number(request, "until", math.inf)
        site, what = (request.query.get(name, "")[:FILTER_CHARS_MAX] for name in ("site", "what"))
        work = operations.flows(Selection(since, until, site, what))
        return await answer_slowly(request, work)

    async def entries(request: web.Request) -> web.Response:
        return answer(await operations.entries(int(_number(request, "after", 0.0))))

    async def proof(_: web.Request) -> web.Response:
        return answer(await operations.proof())

    async def witnessed(request: web.Request) -> web.Response:
        site = SiteId(read_hex(request.query.get("site"), ID_BYTES, "site"))
        return answer(await operations.witnessed(site))

    handlers = (verify, report, entries, proof, witnessed)
    return [
        PageRoute("viewer", web.get("/1/audit/flows", open_to_members(flows))),
        *(web.get(f"/1/audit/{handler.__name__}", handler) for handler in handlers),
    ]


def _number(request: web.Request, name: str, default: float) -> float:
    text = request.query.get(name)
    try:
        value = default if text is None else float(text)
    except ValueError:
        value = math.nan
    if not value >= 0:
        raise UsageError(f"{name}: {text!r:.40} must be a number, 0 or more")
    return value

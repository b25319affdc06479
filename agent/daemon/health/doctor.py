"""The checks of ``atoll doctor`` that need the running agent."""

from collections.abc import Callable, Iterable

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.findings import Audience, Finding, in_order
from agent.wire.answers.health import CheckRow, Checks

RELEASED_ORDER = """
    members model-worker gateway sandbox database voting clock outbound-calls models blobs identity renewal issuer
    issuers trust-log trust-log-fork issuer-key revoked tokens documents-of-removed-keys lost-documents
    restrictions-of-removed-keys undone-changes code-of-models trainers hardware audit-log privacy-ledgers alerts
    history inbound-calls gossip homes proxy-in-use relay relay-residency older-sites heat-or-power fallback
    model-servers rollout fleet-settings void-revocation restart upgrade limits
"""
"""The order in which the doctor has always printed these codes. A new code needs no entry, and comes last."""


class AdminDoctor:
    """Shows the findings of all features."""

    def __init__(self, findings: Callable[[Audience], Iterable[Finding]]) -> None:
        self._findings = findings

    async def doctor(self) -> list[CheckRow]:
        """Run all checks."""
        return [
            CheckRow(
                check=finding.name,
                ok=finding.severity != "problem",
                evidence=finding.evidence,
                mend="" if finding.severity == "ok" else finding.remedy,
                result=finding.result,
            )
            for finding in in_order(self._findings(Audience.DOCTOR), RELEASED_ORDER.split())
        ]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(Checks(checks=await self.doctor()))

        return [LoginRoute("admin", web.get("/1/doctor", show))]

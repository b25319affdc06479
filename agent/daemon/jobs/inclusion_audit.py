"""Checks for the operator whether this site's updates were counted."""

import asyncio

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.effect_runner import SMALL_BLOB_BYTES_MAX
from agent.daemon.core.site_names import name_of
from agent.daemon.core.startup_state_loading import read_small_blob
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.core.store_queries import read_rows
from agent.daemon.jobs.observation import observe
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.logic.federation.inclusion_audit import RegionAudit, UpdateOutcome, verify, verify_region
from agent.logic.federation.record_losses import RECORD_LOSS_KEY, read_loss
from agent.logic.federation.rounds.participant import Update
from agent.logic.federation.state.events import Observed
from agent.wire.answers.jobs import AuditedUpdate, InclusionReport


class AdminInclusionAudit:
    """Audits the committed rounds of jobs."""

    def __init__(self, driver: Driver, store: Store, blobs: BlobStore) -> None:
        self._driver, self._site, self._store, self._blobs = driver, driver.site, store, blobs

    async def audit(self, job: str) -> InclusionReport:
        """Check the committed rounds, and this site's part in them, from the blobs themselves.

        Raises:
            NotFound: no such job in the catalog.
        """
        whole = self._site.site_jobs.find(job)
        await observe(self._driver, [whole], Observed(wants_rounds=True), needs_last=True)
        region = self._site.site_jobs.region(whole.job.id)
        machine = whole if region is None else region  # whose rounds this site's updates are in
        me, value = self._site.me, machine.value  # now, because this site may lack the list of a later round
        rows = await read_rows(self._store, "SELECT * FROM updates WHERE job = ?", machine.job.id)
        updates = [Update(row["round"], Digest(row["base"]), Digest(row["digest"]), row["samples"], ()) for row in rows]
        rows = await read_rows(self._store, "SELECT key, value FROM meta WHERE key LIKE ?", f"{RECORD_LOSS_KEY}%")
        losses = [read_loss(row["key"], row["value"]) for row in rows]
        found = await asyncio.to_thread(verify, me, value, self._read, updates, machine.job.staleness_max, losses)
        above = None
        if region is not None:
            name = self._site.identity.claims.region
            above = await asyncio.to_thread(verify_region, name, whole.value, region.value, self._read)
        return InclusionReport(
            job=job,
            region="" if region is None else machine.job.id,
            round=0 if value is None else value.round,
            checked=found.rounds,
            findings=[*found.findings, *(above.findings if above else ())],
            unverifiable=[*found.unverifiable],
            rows=[self._audit_row(row, above) for row in found.rows],
        )

    def _audit_row(self, row: UpdateOutcome, above: RegionAudit | None) -> AuditedUpdate:
        counted_in = row.counted_in or None
        whole = above.counted_in.get(row.counted_in) if above is not None else counted_in
        return AuditedUpdate(
            round=row.round,
            update_=row.update.hex(),
            samples=row.samples,
            standing=row.standing,
            counted_in=counted_in,
            whole_round=whole,
            among=row.among,
            epoch=row.epoch,
            aggregator="" if row.aggregator is None else name_of(self._site, row.aggregator),
        )

    def _read(self, digest: Digest) -> bytes | None:
        """Read a small blob from this site's disk; call it in a thread."""
        try:
            if self._blobs.size(digest) > SMALL_BLOB_BYTES_MAX:
                return None
            return read_small_blob(digest, self._blobs)
        except AtollError:
            return None

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def audit(request: web.Request) -> web.Response:
            return answer(await self.audit(request.match_info["job"]))

        return [LoginRoute("admin", web.get("/1/jobs/{job}/audit", audit))]

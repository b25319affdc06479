"""Shows and approves the code of jobs and models."""

import asyncio
import base64
import re
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.logins import LOGIN, Login, this_site
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.revoked_code import copy_revocations
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.core.witness_records import WitnessRecords
from agent.daemon.models.loading import shown
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.mesh.client import MeshClient, RemoteBlobs
from agent.drivers.system.link_timeouts import link_timeout
from agent.foundation.errors import Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES, Digest
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, parse_bundle
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.publishers import names_by_key
from agent.logic.identity.reviews import id_of
from agent.logic.identity.submitters import author_of
from agent.logic.site.code_permission import SHOWN_CHARS
from agent.logic.site.jobs import JOBS_MAX, PREPARING
from agent.logic.site.site_events_and_effects import BlobStored, CodeDecided
from agent.wire.answers.code import (
    BundleContent,
    BundleWheel,
    CodeDecision,
    CodeJob,
    CodeList,
    CodeRow,
    CodeSignature,
    FittedFile,
    SourceFile,
)
from agent.wire.answers.models import VersionState
from agent.wire.catalog_documents import Job, Key, ModelVersion, Review, Submitter
from agent.wire.gateway_control_messages import model_key
from agent.wire.residency_matching import is_within

DIGEST = re.compile(r"[0-9a-f]{4,64}")
FETCH_S = 20.0
"""Time limit for fetching code, which has at most 4 MiB, while a person waits."""


@dataclass(slots=True)
class _Users:
    """The jobs and models with one code."""

    jobs: list[JobMachine] = field(default_factory=list)
    models: list[ModelVersion] = field(default_factory=list)


class AdminCode(Struct):
    """The code of jobs and models at one site."""

    driver: Driver
    effect_runner: EffectRunner
    blobs: BlobStore
    mesh: MeshClient
    state_dir: Path
    notes: WitnessRecords | None = None
    _copying: asyncio.Lock = field(default_factory=asyncio.Lock)

    def code(self) -> list[CodeRow]:
        """The code of every job and model, and code that is approved or signed without one."""
        return self._rows(self._known())

    def row(self, digest: Digest) -> CodeRow:
        """One row of ``code``."""
        return self._rows({digest: self._known().get(digest, _Users())})[0]

    def _rows(self, known: dict[Digest, _Users]) -> list[CodeRow]:
        site = self.driver.site
        permission, named = site.code_permission, site.settings.reviewers
        keys = site.state_sync.review_keys()
        owners, signed = keys.owners(), keys.signatures(site.catalog.of_kind(Review))
        return [
            CodeRow(
                digest=digest.hex(),
                author=self._author(users),
                approved_at=permission.approved.get(digest),
                approved_by=sorted(permission.reviewed.get(digest, {}).values()),
                refused=digest in permission.refused,
                reviews=[
                    CodeSignature(
                        name=named.get(review.key) or owners[author], key=author.hex(), counts=review.key in named
                    )
                    for review in signed.get(digest, ())
                    for author in (id_of(review.key),)
                ],
                is_here=self.blobs.is_held(digest),
                jobs=self._jobs(users.jobs),
                models=self._models(users.models),
            )
            for digest, users in known.items()
        ]

    def _known(self) -> dict[Digest, _Users]:
        """Jobs and models by the digest of their code, and the digests that are approved or signed without one."""
        site = self.driver.site
        found: defaultdict[Digest, _Users] = defaultdict(_Users)
        for name, machine in site.site_jobs.machines.items():
            if machine.job.code and site.site_jobs.is_whole(name):
                found[Digest(machine.job.code)].jobs.append(machine)
        for version in site.versions.all_versions().values():
            if version.kind.needs_approval and not version.is_retired:
                found[version.manifest].models.append(version)
        signed = (review.code for review in site.catalog.of_kind(Review) if review.is_approved)
        for digest in (*site.code_permission.approved, *signed):
            found[digest]  # adds an empty one
        return found

    def _models(self, versions: list[ModelVersion]) -> list[VersionState]:
        """What this site does with each model version."""
        items, rows = self.driver.site.site_models.items, []
        for version in versions:
            item = items.get(model_key(version.name, version.version))
            state, reason = ("elsewhere", "") if item is None else (shown(item, self.driver.site), item.reason)
            rows.append(VersionState(name=version.name, version=version.version, state=state, reason=reason))
        return rows

    def _jobs(self, machines: list[JobMachine]) -> list[CodeJob]:
        rows = []
        for machine in machines:
            reason = "" if machine.is_over else self.driver.site.site_jobs.refusal(machine.job)
            state = "over" if machine.is_over else "refused" if reason else "allowed"
            job, is_preparing = machine.job, reason.startswith(PREPARING)
            rows.append(CodeJob(id=job.id, dataset=job.dataset, state=state, reason=reason, is_preparing=is_preparing))
        return rows

    def _author(self, users: _Users) -> str:
        """Who has signed the first of the jobs, or else of the models."""
        catalog = self.driver.site.catalog
        keys = [Key("job", job.job.id) for job in users.jobs]
        keys += [Key("model", f"{model.name}:{model.version}") for model in users.models]
        entry = catalog.get(keys[0]) if keys else None
        if entry is None:
            return ""
        author = entry.document.author
        if author in (admins := self.driver.site.trust.admin_names()):
            return admin_title(author, admins)
        names = (submitter.name for submitter in catalog.of_kind(Submitter) if author_of(submitter) == author)
        return next(names, names_by_key(catalog).get(author, f"admin {author.hex()[:SHOWN_CHARS]}"))

    async def bundle(self, digest: str) -> BundleContent:
        """One bundle.

        Raises:
            NotFound: no job or model has such code. Refused: it may not be here. Unreachable: no site gives it.
        """
        found = self.find(digest)
        if not self.blobs.is_held(found):
            await self._fetch(found)
        if self.blobs.size(found) > BUNDLE_BYTES_MAX:
            raise UsageError(f"{digest[:SHOWN_CHARS]} is not the code of a job or model")
        path = await self.blobs.verified_path(found)
        bundle = parse_bundle(await asyncio.to_thread(path.read_bytes))
        return BundleContent(
            digest=found.hex(),
            main=bundle.main,
            needs=list(bundle.needs),
            classes={classes.column: list(classes.names) for classes in bundle.classes},
            types=dict(bundle.types),
            arguments=bundle.arguments,
            share=list(bundle.share),
            processes=bundle.processes,
            time_column=bundle.time_column,
            group_column=bundle.group_column,
            predict=bundle.has_predict,
            wheels=[
                BundleWheel(file=wheel.file, bytes=wheel.size, sha256=wheel.sha256.hex()) for wheel in bundle.wheels
            ],
            fitted=[FittedFile(path=file.path, sha256=file.sha256.hex()) for file in bundle.fitted],
            files=[
                SourceFile(path=file.path, content=base64.b64encode(file.content).decode()) for file in bundle.files
            ],
        )

    async def _fetch(self, digest: Digest) -> None:
        """Fetch code that does not run here, so that a person can read it; its holders check the residency again."""
        site, short = self.driver.site, digest.hex()[:SHOWN_CHARS]
        models = site.catalog.of_kind(ModelVersion)
        users: list[Job | ModelVersion] = [
            *(job for job in site.catalog.of_kind(Job) if job.code == digest),
            *(model for model in models if model.kind.needs_approval and model.manifest == digest),
        ]
        if not users:
            raise NotFound(f"no job or model has code {short}", mend="atoll code list shows all")
        here, groups = site.identity.claims.jurisdiction, site.identities.groups
        user = next((body for body in users if is_within(here, body.residency, groups)), None)
        if user is None:
            raise Refused(
                f"code {short} may not be at {this_site()}",
                why=f"its residency is {', '.join(users[0].residency)}, {this_site()} is in {here}",
                mend="read it at a site that is there",
            )
        leads, members = site.site_blobs.leads, site.swim.members()
        holders = site.site_blobs.search.likely_holders(
            leads.of_job(user) if isinstance(user, Job) else leads.of_model(user)
        )
        sources = [RemoteBlobs(self.mesh, holder, members[holder].record.endpoint) for holder in holders]
        metered = {
            source.name for source, holder in zip(sources, holders, strict=True) if members[holder].record.is_metered
        }
        try:
            async with link_timeout(FETCH_S):
                await self.blobs.fetch(digest, sources, BUNDLE_BYTES_MAX, metered)
        except (TimeoutError, Unreachable):
            raise Unreachable(
                f"code {short} is not here yet",
                why="no site that was asked has it",
                mend="try again when the site where it was submitted is back",
            ) from None
        self.driver.feed(BlobStored(digest))

    async def decide(self, digest: str, *, is_approved: bool) -> CodeDecision:
        """As ``store_decision``, with a ``warning`` if too few witnesses have acknowledged a revocation."""
        decided = await self.store_decision(digest, is_approved=is_approved)
        if self.notes is not None:
            self.notes.changed()
            if not is_approved and (warning := await self.notes.publish()):
                decided.warning = warning
        return decided

    async def store_decision(self, digest: str, *, is_approved: bool) -> CodeDecision:
        """Approve code for this site, or refuse it; durable when it returns.

        Raises:
            NotFound: the digest is shortened, and no job or model has such code.
        """
        found = self.find(digest)
        if is_approved and len(self.driver.site.code_permission.approved) >= JOBS_MAX:
            raise Busy(
                f"{JOBS_MAX} code bundles are approved here already",
                mend="revoke what is not used any more: atoll code list",
            )
        token, answer = self.effect_runner.expect()
        self.driver.feed(CodeDecided(token, found, is_approved))
        await answer
        async with self._copying:
            revoked = set(self.driver.site.code_permission.refused)
            await asyncio.to_thread(copy_revocations, self.state_dir, revoked)
        users = self._known().get(found, _Users())
        return CodeDecision(
            digest=found.hex(), approved=is_approved, jobs=self._jobs(users.jobs), models=self._models(users.models)
        )

    def find(self, digest: str) -> Digest:
        """The code whose digest begins like that; a whole digest may be approved before its job comes."""
        if len(digest) == 2 * ID_BYTES:
            return Digest(bytes.fromhex(digest))
        found = [code for code in self._known() if code.hex().startswith(digest)]
        if not found:
            raise NotFound(f"no job or model has code {digest}", mend="atoll code list shows all")
        if len(found) > 1:
            raise UsageError(f"{len(found)} digests of code begin with {digest}", mend="give more digits")
        return found[0]

    def _require_own(self, login: Login, digest: str) -> None:
        code, jobs = self.find(digest), self.driver.site.catalog.of_kind(Job)
        if not any(job.code == code and login.has_job(job.id) for job in jobs):
            raise Refused("this is not the code of one of your jobs", mend="ask an admin or a reviewer")

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def listed(_: web.Request) -> web.Response:
            return answer(CodeList(code=self.code()))

        async def bundle(request: web.Request) -> web.Response:
            digest = checked_digest(request.match_info["digest"])
            if (login := LOGIN.get()) and "reviewer" not in login.roles:
                self._require_own(login, digest)
            return answer(await self.bundle(digest))

        async def decide(request: web.Request, *, is_approved: bool) -> web.Response:
            body = await read_object(request, {"digest"})
            digest = checked_digest(body.get("digest"))
            return answer(await self.decide(digest, is_approved=is_approved))

        return [
            LoginRoute(("reviewer", "submitter"), web.get("/1/code", listed)),
            PageRoute("reviewer", web.get("/1/code/{digest}", bundle), logins=("reviewer", "submitter")),
            web.post("/1/code/approve", partial(decide, is_approved=True)),
            web.post("/1/code/revoke", partial(decide, is_approved=False)),
        ]


def checked_digest(given: object) -> str:
    """A digest or its start, from a request; raises ``UsageError`` for anything else."""
    if not isinstance(given, str) or not DIGEST.fullmatch(given):
        raise UsageError("digest: expected 4 to 64 hexadecimal digits")
    return given

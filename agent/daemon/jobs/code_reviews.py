"""Tells a reviewer who has signed code, which sites wait for it, and what was approved before it.

======  =====================  ===========================================================================
GET     /1/reviews             ``AdminReviews.overview``
GET     /1/reviews/{digest}    ``AdminReviews.review``
POST    /1/reviews             ``{"digest", "key": id, "approved": bool}`` -> ``AdminReviews.draft``
======  =====================  ===========================================================================
"""

import asyncio
import base64
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from aiohttp import web

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.json_bodies import answer, read_digest, read_hex, read_object
from agent.daemon.api.logins import this_site
from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.api.roles import PageRoute
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.site_names import living_names
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.jobs.code_approval import AdminCode, checked_digest
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.fleet_answers import FleetAnswers
from agent.foundation.ids import ID_BYTES, Digest
from agent.logic.identity.reviews import id_of, review
from agent.logic.site.code_permission import SHOWN_CHARS
from agent.logic.site.site import Site
from agent.wire.answers.code import (
    ApprovedBefore,
    AskedSites,
    CodeReview,
    CodeRow,
    MissingApproval,
    ReviewDraft,
    ReviewedCode,
    ReviewOverview,
    WaitingSite,
)
from agent.wire.catalog_documents import Job, Key, ModelVersion, Review, Reviewer
from agent.wire.documents.kinds import BODIES
from agent.wire.question_types import WaitingCode
from agent.wire.questions import CODE_WAITING, NOTHING

DIGESTS_MAX = 100
"""Most digests in a site's answer; nobody has more code to review at once."""
NAMES_MAX = 8
"""Reviewers in a site's answer, for each digest."""
NAME_CHARS_MAX = 64
WAIT_S = 5.0
"""A person is waiting; a site that answers later is shown the next time."""
FRESH_S = 5.0
"""The sites are not asked more often, however many people look."""
_JOB_SUFFIX = re.compile(r"(-[0-9a-f]{8}){1,2}$")
"""What a job's id adds to its name: a hash, and a submitter's key."""


class _Use(NamedTuple):
    """A job or a model version with code."""

    at_ms: int
    family: str
    """A name that all versions of the job or model share."""
    name: str
    code: Digest
    is_signed_again: bool = False
    """Whether the document was signed again. ``at_ms`` is then the time of that, and the code may be much older."""
    is_pushed_here: bool = False


class AdminReviews:
    """Reads the catalog and asks the sites; changes nothing."""

    def __init__(self, site: Site, code: AdminCode, questions: SiteQuestions) -> None:
        self._site, self._code, self._questions = site, code, questions
        self._asking: asyncio.Task[FleetAnswers[dict[str, MissingApproval]]] | None = None
        self._asked_at = 0.0
        self._sample: list[str] = []

    # --- who waits -------------------------------------------------------------------------------
    async def answer(self, _: Mapping[str, Any], by: str) -> WaitingCode:  # noqa: ARG002 - `job show` tells every member as much
        """The code that only lacks approval here, by digest."""
        site, permission = self._site, self._site.code_permission
        digests = [
            Digest(machine.job.code)
            for machine in site.site_jobs.machines.values()
            if machine.job.code and not machine.is_over and site.lacks_approval(machine.job)
        ]
        versions = (state.version for state in site.site_models.items.values())
        digests += [version.manifest for version in versions if permission.model_lacks_approval(version)]
        named, signed, waiting = site.settings.reviewers, self._signatures(), {}
        for digest in [*dict.fromkeys(digests)][:DIGESTS_MAX]:
            keys = named.keys() & {review.key for review in signed.get(digest, ())}
            waiting[digest.hex()] = MissingApproval(
                refused=digest in permission.refused,
                missing=max(0, site.settings.reviews_needed - len(keys)) if named else 0,
                reviewers=[name for key, name in named.items() if key not in keys][:NAMES_MAX],
            )
        return {"waiting": waiting}

    async def _waiting(self) -> FleetAnswers[dict[str, MissingApproval]]:
        """The recent answers of the other sites, and the present one of this site."""
        is_old = monotonic_s() - self._asked_at >= FRESH_S
        if self._asking is None or (is_old and self._asking.done()):
            self._asked_at = monotonic_s()
            self._asking = asyncio.create_task(self._ask_all(), name="sites that wait for code")
        found = await shield(self._asking)
        found.add(self._site.identity.claims.name, _checked(await self.answer({}, "")))
        return found

    async def _ask_all(self) -> FleetAnswers[dict[str, MissingApproval]]:
        """Ask the sites which code they wait for. In a large fleet, always the same sample of sites is asked."""

        async def ask(name: str) -> dict[str, MissingApproval]:
            return _checked(await self._questions.ask(name, CODE_WAITING, NOTHING))

        names = sort_for_sample(living_names(self._site))
        self._sample = names[:LISTED_MAX]
        return await ask_fleet(names, ask, offline=self._questions.list_offline(), wait_s=WAIT_S)

    # --- what a reviewer sees --------------------------------------------------------------------
    async def overview(self) -> ReviewOverview:
        """All code of jobs and models, at most ``LISTED_MAX``: that for which sites wait first, then the newest."""
        by_site = await self._waiting()
        rows = [ReviewedCode.merge(row) for row in self._code.code() if row.jobs or row.models]
        for row in rows:
            row.waiting = sum(row.digest in answer for answer in by_site.answers.values())
            row.at = self._first_stamp_ms(row) / 1000
        rows.sort(key=lambda row: (not row.waiting, -row.at))
        overview = ReviewOverview.merge()
        overview.code = rows[:LISTED_MAX]
        return ReviewOverview.merge(overview, self._coverage(by_site))

    async def review(self, given: str) -> CodeReview:
        """One digest, without its files."""
        digest = self._code.find(given)
        by_site, text = await self._waiting(), digest.hex()
        found = CodeReview.merge(self._code.row(digest))
        found.waiting = [
            WaitingSite(site=name, refused=lack.refused, missing=lack.missing, reviewers=lack.reviewers)
            for name, answer in sorted(by_site.answers.items())
            if (lack := answer.get(text)) is not None
        ]
        found.previous = self._previous(digest)
        return CodeReview.merge(found, self._coverage(by_site))

    def _coverage(self, by_site: FleetAnswers[dict[str, MissingApproval]]) -> AskedSites:
        silent = sorted(name for name in self._sample if name not in by_site.answers)
        living = 1 + len(living_names(self._site))
        return AskedSites(
            asked=1 + len(self._sample), living=living, silent=silent, unanswered=by_site.list_unanswered()
        )

    def _first_stamp_ms(self, row: CodeRow) -> int:
        keys = [Key("job", job.id) for job in row.jobs]
        keys += [Key("model", f"{model.name}:{model.version}") for model in row.models]
        entries = filter(None, map(self._site.catalog.get, keys))
        return min((entry.document.stamp.wall_ms for entry in entries), default=0)

    def _previous(self, digest: Digest) -> ApprovedBefore | None:
        """The latest earlier code of a job or model of the same name that is approved.

        Signed code comes before what only the operator here has approved, and a push approves nothing for this purpose:
        otherwise an author could hide a change in a version that no reviewer has read.
        """
        site, permission = self._site, self._site.code_permission
        uses = sorted(self._uses(), reverse=True)
        own = [use for use in uses if use.code == digest]
        first_ms, families = min((use.at_ms for use in own), default=0), {use.family for use in own}
        earlier = [
            use
            for use in uses
            if use.family in families
            and use.code != digest
            and use.code not in permission.refused
            and (use.at_ms < first_ms or use.is_signed_again)
        ]
        signed, owners = self._signatures(), site.state_sync.review_keys().owners()
        for use in earlier:
            by = [*permission.reviewed.get(use.code, {}).values()]
            if not site.settings.reviewers:
                by = [owners[id_of(each.key)] for each in signed.get(use.code, ())]
            if by:
                return ApprovedBefore(digest=use.code.hex(), of=use.name, by=sorted(by))
        for use in earlier:
            if use.code in permission.approved and not use.is_pushed_here:
                by = [f"the operator of {site.identity.claims.name}"]
                return ApprovedBefore(digest=use.code.hex(), of=use.name, by=by)
        return None

    def _uses(self) -> Iterator[_Use]:
        catalog = self._site.catalog
        for version in catalog.of_kind(ModelVersion):
            if version.kind.needs_approval:
                yield _Use(
                    version.published_ms,
                    f"model {version.name}",
                    f"{version.name}:{version.version}",
                    version.manifest,
                    is_pushed_here=version.origin in (b"", self._site.me),
                )
        for job in catalog.of_kind(Job):
            if job.code and (entry := catalog.get(Key("job", job.id))):
                yield _Use(
                    entry.document.stamp.wall_ms,
                    f"job {_JOB_SUFFIX.sub('', job.id)}",
                    job.id,
                    Digest(job.code),
                    is_signed_again=job.is_cancelled or job.is_paused,
                )

    def _signatures(self) -> dict[Digest, list[Review]]:
        return self._site.state_sync.review_keys().signatures(self._site.catalog.of_kind(Review))

    def draft(self, digest: Digest, author: bytes, *, is_approved: bool) -> ReviewDraft:
        """The review for the key with the id ``author`` to sign.

        Raises:
            Refused: it may not review code.
            NotFound: it has no signature to withdraw, so it is probably the wrong key.
        """
        site = self._site
        if not is_approved:
            for earlier in site.catalog.of_kind(Review):
                if earlier.code == digest and id_of(earlier.key) == author:
                    return _drafted(review(digest, earlier.key, is_approved=False))
            raise NotFound(
                f"{this_site()} knows no signature of this key on code {digest.hex()[:SHOWN_CHARS]}",
                why="a signature is withdrawn with the key that made it",
                mend="use that key; if it is lost: atoll reviewer remove NAME",
            )
        site.state_sync.review_keys().require_counting(author)
        keys = {bytes.fromhex(reviewer.name): reviewer.key for reviewer in site.catalog.of_kind(Reviewer)}
        key = keys.get(author) or site.trust.admins()[author].public_bytes_raw()
        return _drafted(review(digest, key, is_approved=True))

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def overview(_: web.Request) -> web.Response:
            return answer(await self.overview())

        async def show(request: web.Request) -> web.Response:
            return answer(await self.review(checked_digest(request.match_info["digest"])))

        async def draft(request: web.Request) -> web.Response:
            body = await read_object(request, ("digest", "key", "approved"))
            if not isinstance(is_approved := body.get("approved"), bool):
                raise UsageError("approved: expected true or false")
            digest = read_digest(body.get("digest"))
            author = read_hex(body.get("key"), ID_BYTES, "key")
            return answer(self.draft(digest, author, is_approved=is_approved))

        return [
            PageRoute("viewer", web.get("/1/reviews", no_data(overview))),
            PageRoute("viewer", web.get("/1/reviews/{digest}", no_data(show))),
            PageRoute("reviewer", web.post("/1/reviews", draft), is_change=False),
        ]


def _drafted(body: Review) -> ReviewDraft:
    return ReviewDraft(bodies=[base64.b64encode(BODIES.pack(body)).decode()])


def _checked(reply: WaitingCode) -> dict[str, MissingApproval]:
    """Keep only what ``AdminReviews.answer`` may say: another site can answer anything."""
    found = {}
    for digest, entry in [*reply["waiting"].items()][:DIGESTS_MAX]:
        match entry:
            case {"refused": bool(refused), "missing": int(missing), "reviewers": list(names)}:
                shown = [str(name)[:NAME_CHARS_MAX] for name in names[:NAMES_MAX]]
                found[digest] = MissingApproval(refused=refused, missing=missing, reviewers=shown)
            case _:
                pass
    return found

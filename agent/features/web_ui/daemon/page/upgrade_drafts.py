"""Drafts what the web UI changes of an upgrade of the agent, for an admin to sign.

======  =======================  ====================================================================
POST    /data/upgrade/{change}   ``{"site": name}`` (for ``add``) -> ``{"bodies": [base64]}``
======  =======================  ====================================================================

Publishing a version needs its package, so that is done with ``atoll upgrade``.
"""

import base64
import secrets
from collections.abc import Callable
from dataclasses import replace

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.features.web_ui.logic.answers import Drafts
from agent.foundation.errors import NotFound, UsageError
from agent.logic.upgrades.release_rollout import withdrawn
from agent.wire.catalog_documents import ATTEMPT_BITS, Release
from agent.wire.documents.kinds import BODIES


def changed(release: Release, change: str, site: object, attempt: int) -> Release:
    """The release after a change: ``add`` (a site), ``pause``, ``resume``, ``again`` or ``back``.

    Raises:
        UsageError: there is no such change, or it would do nothing.
    """
    terms = release.rollout
    match change:
        case "add" if isinstance(site, str) and release.sites and site not in release.sites:
            return replace(release, sites=(*release.sites, site))
        case "pause" | "resume" if terms.is_paused == (change == "resume"):
            return replace(release, rollout=replace(terms, is_paused=change == "pause"))
        case "again":
            return replace(release, rollout=replace(terms, is_paused=False, is_urgent=False, attempt=attempt))
        case "back" if not release.is_withdrawn:
            return withdrawn(release, attempt)
    raise UsageError(
        f"{change!r:.20} would change nothing in the upgrade to {release.version}",
        why="somebody else may have done it",
        mend="check the upgrade's current state",
    )


def routes(newest: Callable[[], Release | None]) -> list[web.RouteDef]:
    """Routes of this module; ``newest`` returns the newest release in the catalog."""

    async def draft(request: web.Request) -> web.Response:
        release = newest()
        if release is None:
            raise NotFound("there has been no upgrade", mend="atoll upgrade FILE begins one")
        site = (await read_object(request, ("site",))).get("site")
        wanted = changed(release, request.match_info["change"], site, secrets.randbits(ATTEMPT_BITS))
        return answer(Drafts(bodies=[base64.b64encode(BODIES.pack(wanted)).decode()]))

    return [web.post("/data/upgrade/{change}", draft)]

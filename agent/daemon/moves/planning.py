"""Tells an admin what a move would change, and drafts its document."""

import base64
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.holdings import Change
from agent.daemon.core.version_residency import forbidden_versions
from agent.daemon.moves.former_names import users_of
from agent.daemon.moves.residency_conflicts import is_crossed, what_stays
from agent.foundation.errors import Busy, NotFound, Refused, TooOld, Unreachable, UsageError
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.catalog.settings_documents import selects_place
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims, check_place
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction, zones_of
from agent.logic.identity.site_moves import PLACE, is_pending, moved, name_clash
from agent.logic.site.site import Site
from agent.wire.answers.moves import MovePlan, MoveRow, Place
from agent.wire.catalog_documents import Deployment, FleetSettings
from agent.wire.documents.kinds import BODIES
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.limits import ALIASES_MAX
from agent.wire.question_types import MoveRequest
from agent.wire.questions import SITE_MOVE
from agent.wire.residency_matching import is_within


def pending(site: Site, known: Sequence[Identity]) -> list[MoveRow]:
    """Return the moves whose new certificates this site has not seen."""
    moves = {move.name: move for move in site.catalog.of_kind(SiteMove)}
    found = ((identity, moves.get(move_name(identity.site))) for identity in known)
    return [_row(identity, move) for identity, move in found if move is not None and is_pending(move, identity.claims)]


def _row(identity: Identity, move: SiteMove) -> MoveRow:
    claims = identity.claims
    return MoveRow(site=identity.site.hex(), before=_place(claims), after=_place(moved(claims, move)))


def _place(claims: Claims) -> Place:
    return Place(name=claims.name, region=claims.region, tier=claims.tier, jurisdiction=claims.jurisdiction)


async def plan(core: Core, known: Sequence[Identity], wanted: Mapping[str, Any]) -> MovePlan:
    """Plan a move.

    Raises:
        UsageError, NotFound: there is no such site, or the name or place cannot be used.
        Refused: the site is too old, or a model's last server or its own work would stop and ``force`` is not set.
    """
    for key, value in wanted.items():
        is_flag = key in ("force", "now")
        if not isinstance(value, bool if is_flag else str):
            raise UsageError(f"{key}: expected {'true or false' if is_flag else 'text'}")
    site, target = core.site, _find(known, wanted.get("site", ""))
    before, move = target.claims, _draft(site, target, wanted)
    after = moved(before, move)
    result = MovePlan(
        site=target.site.hex(),
        before=_place(before),
        after=_place(after),
        notes=[],
        deletes=[],
        waits_for=[],
        bodies=[],
    )
    result.notes += [
        f"its former name {name} goes on selecting it, as used by {', '.join(_users_of(site, name))}"
        if name in after.aliases
        else f"no resource selects it as {name}, so that name becomes free"
        for name in before.names
        if name != after.name
    ]
    waiting = pending(site, [target])
    if replace(after, moves=before.moves) == before:
        result.notes += ["an earlier move still waits; --cancel withdraws it"] * len(waiting)
        return result
    if after.name != before.name and (clash := name_clash(move, known, site.catalog.of_kind(SiteMove))):
        raise UsageError(f"the name {after.name} is taken", why=clash, mend="choose another name")
    is_forced = wanted.get("force", False)
    gained, lost = _model_notes(site, known, target, after, is_forced=is_forced)
    result.notes += [
        *(f"this replaces the waiting move to {', '.join(row.after.values())}" for row in waiting),
        *gained,
        *lost.values(),
        *await _holding_notes(core, target, Change("move", tuple(lost)), is_forced=is_forced),
        *_settings_notes(site, before, after),
        *([what_stays(after.jurisdiction)] if is_crossed(before, after) else []),
    ]
    result.deletes, result.waits_for = await _ask(core, before, after, is_urgent=move.is_urgent)
    result.bodies = [base64.b64encode(BODIES.pack(move)).decode()]
    return result


def _find(known: Sequence[Identity], name: str) -> Identity:
    found = [identity for identity in known if name in (identity.claims.name, identity.site.hex())]
    if not found:
        raise NotFound(f"no site is called {name!r:.80}", mend="atoll members lists them")
    if len(found) > 1:
        ids = " or ".join(identity.site.hex() for identity in found)
        raise UsageError(f"{len(found)} sites are called {name}", mend=f"give the id instead: {ids}")
    return found[0]


def _draft(site: Site, target: Identity, wanted: Mapping[str, Any]) -> SiteMove:
    before, key, trust = target.claims, move_name(target.site), site.trust
    name, region, tier, place = (wanted.get(field, getattr(before, field)) for field in PLACE)
    if place != before.jurisdiction:
        place = parse_jurisdiction(place, zones_of(trust.jurisdictions, trust.groups))
        if trust.jurisdictions and place not in trust.jurisdictions:
            raise UsageError(f"sites may not be in {place}", why=f"this cluster has {', '.join(trust.jurisdictions)}")
    tier = check_place(name, region, tier, place, ())
    aliases = tuple(former for former in before.names if former != name and _users_of(site, former))
    if len(aliases) > ALIASES_MAX:
        raise UsageError(
            f"a site keeps at most {ALIASES_MAX} former names",
            mend=f"replace {aliases[-1]} by {before.name} in {', '.join(_users_of(site, aliases[-1]))}",
        )
    last = max([before.moves, *(move.number for move in site.catalog.of_kind(SiteMove) if move.name == key)])
    return SiteMove(MOVE, key, last + 1, name, region, tier, place, aliases, is_urgent=wanted.get("now", False))


def _users_of(site: Site, name: str) -> list[str]:
    return users_of(site, name, [body for _, body in site.removed_keys.orphans.of_kind(FleetSettings)])


def _model_notes(
    site: Site, known: Sequence[Identity], target: Identity, after: Claims, *, is_forced: bool
) -> tuple[list[str], dict[str, str]]:
    """Return sentences on the models that the site gains, and one for each model that it loses."""
    gained, lost = list[str](), dict[str, str]()
    groups, versions = site.trust.groups, site.versions.all_versions()
    running = {site.me, *(key for key, member in site.swim.members().items() if member.state == "alive")}
    others = [place_of(identity.claims) for identity in known if identity.site in running and identity is not target]
    deployments = {
        published.name: Deployment(published.name, published.version, sites)
        for published, sites in site.versions.published()
    }
    deployments |= {deployed.model: deployed for deployed in site.catalog.of_kind(Deployment)}
    for name, deployment in deployments.items():
        if (version := versions.get((name, deployment.version))) is None or version.is_retired:
            continue
        was, will = (
            selects(deployment, version.residency, place_of(claims), groups) for claims in (target.claims, after)
        )
        if will and not was:
            gained.append(f"it {'may begin' if deployment.replicas else 'begins'} to serve {name}")
        elif was and not will:
            is_last = not any(selects(deployment, version.residency, other, groups) for other in others)
            if is_last and not is_forced:
                raise Refused(
                    f"no running site would serve {name} after the move",
                    why=f"its deployment or its residency excludes the new place of {target.claims.name}",
                    mend="deploy it at another site first, or add --force",
                )
            lost[name] = f"it no longer serves {name}" + ", and no other running site does" * is_last
    return gained, lost


async def _holding_notes(core: Core, target: Identity, change: Change, *, is_forced: bool) -> list[str]:
    holdings = await core.holdings.of(target.site, change)
    if not is_forced and (reasons := [row.text for row in holdings if row.action == "refuse"]):
        raise Refused(
            f"work at {target.claims.name} would stop after the move",
            why=". Also: ".join(reasons),
            mend="let the deployments select its new place first, or add --force",
        )
    return [row.text for row in holdings if change.lost_models or row.action != "unknown"]


def _settings_notes(site: Site, before: Claims, after: Claims) -> Iterator[str]:
    for body in site.catalog.of_kind(FleetSettings):
        was, will = (selects_place(body, place_of(claims), site.trust.groups) for claims in (before, after))
        if body.is_active and was != will:
            condition = ", if it has one of the labels" * bool(body.labels)
            yield f"settings.{body.name} {'begins' if will else 'ceases'} to apply to it{condition}"


async def _ask(core: Core, before: Claims, after: Claims, *, is_urgent: bool) -> tuple[list[str], list[str]]:
    """Return ``deletes`` and ``waits_for`` as the site tells them, or as far as the catalog does if it is off."""
    place = after.jurisdiction
    arguments: MoveRequest = {"region": after.region, "jurisdiction": place, "now": is_urgent}
    try:
        told = await core.questions.ask(before.name, SITE_MOVE, arguments)
    except (Unreachable, NotFound):
        deletes, waits_for = [], ["it does not respond now"]
        if is_crossed(before, after):
            waits_for.append(f"it must consent, and have no dataset or source that may not be in {place}")
            deletes = [
                f"model {name}, if it has that"
                for name, version in forbidden_versions(core.site, place).items()
                if is_within(before.jurisdiction, version.residency, core.site.trust.groups)
            ] + [f"any samples, events, logs and files of jobs that may not be in {place}; only it can list them"]
        return deletes, waits_for
    except Refused as error:
        mend = "upgrade it first" if isinstance(error, TooOld) else ""
        raise Refused(f"{before.name} cannot be renamed or moved", why=error.why, mend=mend) from None
    if told.moves > before.moves:
        raise Busy(f"{before.name} has just moved, and its new certificate is not known here yet", mend="try again")
    return list(told.deletes), list(told.waits_for)

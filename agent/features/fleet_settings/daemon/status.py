"""Shows the operator where each setting comes from, and how far each document has come."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from aiohttp import web

from agent.config.layers import overridden
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.api.many_sites import ask_fleet
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.api.site_listing import LISTED_MAX, by_attention, shortened
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding
from agent.daemon.core.site_names import NAMED_MAX
from agent.daemon.core.wave_report import check_hold, own_progress, report_checks, wave_report
from agent.features.fleet_settings.daemon.rollout_driver import SettingsRolloutDriver, stage_word
from agent.features.fleet_settings.logic.answers import (
    SettingsContent,
    SettingsOverview,
    SettingsRollout,
    SettingsRollouts,
    SettingsTerms,
    ShownSettings,
)
from agent.features.fleet_settings.logic.settings_rollout import SiteView, order_of, peers_of
from agent.foundation.errors import Malformed
from agent.foundation.secret_redaction import redacted
from agent.logic.catalog.deployment_site_matching import place_of
from agent.logic.catalog.rollout import RolloutPeer
from agent.logic.catalog.settings_documents import (
    attempt_id,
    selects_labels,
    selects_place,
    unmatched,
    unmatched_places,
    values_of,
)
from agent.logic.identity.admin_names import admin_title
from agent.logic.upgrades.settings_state import body_of, reported
from agent.wire.answers.setting_origins import SettingOrigins
from agent.wire.answers.waves import WaveSite
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import RESTART_P99_RATIO_MAX, FleetSettings
from agent.wire.limits import SETTINGS_PER_SITE_MAX
from agent.wire.membership_records import RolloutProgress, Stage
from agent.wire.question_types import SettingsReasons, SiteLabels
from agent.wire.questions import NOTHING, SETTINGS_LABELS, SETTINGS_REASONS

ASKED_MAX = 16
"""Most sites that are asked for their reasons, all at once; further sites usually have the same reasons."""
LABELS_ASKED_MAX, LABELS_ASK_S = 64, 3.0
"""Sites that are asked for their labels, all at once, and for how long: a person is waiting."""
_TROUBLED = ("failed", "alone", "refuses")
_TOLD = ("failed", "alone", "trying", "refuses", "unchanged", "passed", "ended")
"""Stages whose reasons only the site knows, the most urgent first."""


class AdminSettings:
    """Reads one site's settings, and its view of their rollouts."""

    def __init__(self, core: Core, trials: SettingsRolloutDriver) -> None:
        self._core, self._trials = core, trials

    def reasons(self) -> list[str]:
        """Which documents are not in effect here although they are for this site, one sentence each."""
        machine, found = self._trials.machine, []
        for outcome in machine.state.outcomes:
            if (word := stage_word(outcome.stage, outcome.gate)) in _TROUBLED:
                what = "are refused" if word == "refuses" else "were taken back"
                found.append(f"the settings '{outcome.name}' {what} here: {outcome.reason}")
        found += [
            f"the settings '{name}' are left out: a site takes {SETTINGS_PER_SITE_MAX} resources at most"
            for name in machine.surplus[:1]
        ]
        if self._trials.trouble:
            found.append(f"settings of the catalog: {self._trials.trouble}")
        return found

    def check_holds(self) -> list[Finding]:
        """Advise if the change on trial waits for a measurement."""
        machine = self._trials.machine
        trial = machine.state.trial
        if trial is None or trial.document is None or not (part := machine.part(trial.id)) or not part.why_held:
            return []
        peers = peers_of(body_of(trial.document), self._trials.view(), is_new=False)
        return check_hold(part, peers, f"settings.{trial.name}", f"atoll settings resume {trial.name}")

    async def own_reasons(self, _: Mapping[str, Any], by: str) -> SettingsReasons:  # noqa: ARG002 - the same for all
        """Answer with ``reasons``: why this site is at its stage of each rollout, by the document's name."""
        machine, layers, found = self._trials.machine, self._trials.layers(), {}
        for outcome in machine.state.outcomes:
            waiting = machine.why_waiting(outcome.id) if outcome.stage in (Stage.WAITING, Stage.TRYING) else ""
            trying = machine.why_unhealthy if outcome.stage is Stage.TRYING else ""
            found[outcome.name] = redacted(outcome.reason or waiting or trying or overridden(layers, outcome.name))
        return {"reasons": found}

    async def own_labels(self, _: Mapping[str, Any], by: str) -> SiteLabels:  # noqa: ARG002 - the same for all
        """Answer with ``labels``: the labels in this site's own file."""
        return {"labels": list(self._trials.view().labels)}

    async def origins(self, _: Mapping[str, Any], by: str) -> SettingOrigins:  # noqa: ARG002 - the same for all
        """As ``shown``, for an admin at another site."""
        return self.shown(is_for_operator=False)

    def shown(self, *, is_for_operator: bool) -> SettingOrigins:
        """Return each setting with its origin."""
        from agent.config.origins import with_origins  # noqa: PLC0415 - loaded on first use

        return SettingOrigins(
            settings=list(with_origins(self._trials.layers(), is_for_operator=is_for_operator)),
            needs_restart=self._core.reloading.needs_restart,
            reasons=self.reasons(),
        )

    async def rollouts(self, name: str, *, has_reasons: bool, has_warnings: bool) -> list[SettingsRollout]:
        """The rollout of each document, or of the one with this name."""
        view = self._trials.view()
        wanted = [(document, body) for document, body in view.documents if name in ("", body.name)]
        found = []
        for document, body in wanted:
            row = self._rollout(body, view)
            row.is_signed = document.author in view.admins
            found.append(row)
        if has_warnings:
            told: dict[str, list[str] | None] = {}
            for row, (_, body) in zip(found, wanted, strict=True):
                row.warnings = await self._warnings(body, view, told) if body.is_active else []
        if has_reasons:
            await self._add_reasons(found)
        return found

    async def overview(self, name: str, find: str) -> list[ShownSettings]:
        """The rollouts for the web UI.

        Sites are listed only if a document is named, and only those whose names contain ``find``.
        """
        view, found = self._trials.view(), []
        for document, body in view.documents:
            if name in ("", body.name):
                rollout = self._rollout(body, view)
                listed = [site for site in by_attention(rollout) if find in site][:LISTED_MAX] if name else []
                author = admin_title(document.author, self._core.site.trust.admin_names())
                row = ShownSettings.merge(shortened(rollout, listed), _content(body, author))
                row.is_signed = document.author in view.admins
                found.append(row)
        await self._add_reasons(found)
        return found

    def _rollout(self, body: FleetSettings, view: SiteView) -> SettingsRollout:
        id_, me, machine = attempt_id(body), self._core.site.me, self._trials.machine
        peers = peers_of(body, view, is_new=False)
        here = own_progress(None)
        if (part := machine.part(id_)) and (trial := reported(machine.progress, id_)):
            peers[me] = RolloutPeer(me, view.claims.name, "alive", trial)
            stage = Stage.WAITING if trial.waits_for_window else trial.stage
            here = own_progress(part)
            here.stage = stage_word(stage, trial.gate)
            here.waiting = machine.why_waiting(id_) if stage in (Stage.WAITING, Stage.TRYING, Stage.PASSED) else ""
        trials = [peer.trial for peer in peers.values() if peer.trial]
        terms = SettingsTerms(
            name=body.name,
            is_active=body.is_active,
            is_paused=body.rollout.is_paused,
            observe_s=body.rollout.observe_s,
            healthy_s=body.healthy_s,
        )
        rollout = SettingsRollout.merge(terms)
        rollout.here = here
        rollout.checks = report_checks(body.rollout, trials, RESTART_P99_RATIO_MAX)
        waves = wave_report(body.rollout, order_of(body), peers, _add_details, others=_silent(body, view))
        return SettingsRollout.merge(rollout, waves)

    async def _warnings(self, body: FleetSettings, view: SiteView, told: dict[str, list[str] | None]) -> list[str]:
        """What may be mistyped in the document's lists. That is no error, because such sites may join later.

        ``told``: the labels of the sites that were asked for earlier documents; None without an answer.
        """
        others = [
            (identity.claims, member)
            for site, member in view.members.items()
            if (identity := view.identity_of(site)) is not None
        ]
        every = [view.claims, *(claims for claims, _ in others)]
        found = unmatched_places(body, [place_of(claims) for claims in every], view.groups)
        chosen = {claims.name: claims for claims in every if selects_place(body, place_of(claims), view.groups)}
        labels = {role for claims in chosen.values() for role in claims.roles}
        if not chosen or labels.issuperset(body.labels):
            return found
        # Only a site knows the labels of its file. In a large fleet, those that take part are asked first.
        id_ = attempt_id(body)
        others.sort(key=lambda pair: reported(pair[1].record.settings, id_) is None)
        alive = [view.claims, *(claims for claims, member in others if member.state == "alive")]
        asked = [claims.name for claims in alive if claims.name in chosen][:LABELS_ASKED_MAX]
        told |= await self._labels_of([name for name in asked if name not in told])
        answers = [one for name in chosen if (one := told.get(name)) is not None]
        if names := unmatched(body.labels, labels.union(*answers)):
            unknown = sorted(name for name in chosen if told.get(name) is None)
            warning = f"no selected site has the label {names}"
            if unknown:
                warning += f"; the labels of {len(unknown)} of {len(chosen)} sites are not known here"
                warning += f": {', '.join(unknown[:NAMED_MAX])}"
            if len(unknown) > NAMED_MAX:
                warning += " and others"
            found.append(warning)
        return found

    async def _labels_of(self, names: list[str]) -> dict[str, list[str] | None]:
        """The labels of each site; None if it does not answer in time."""

        async def ask(name: str) -> list[str]:
            return (await self._core.questions.ask(name, SETTINGS_LABELS, NOTHING))["labels"]

        found = await ask_fleet(names, ask, wait_s=LABELS_ASK_S, at_once=LABELS_ASKED_MAX)
        return {name: found.answers.get(name) for name in names}

    async def _add_reasons(self, rollouts: Sequence[SettingsRollout]) -> None:
        """Add each site's own reason for its stage to the rows, and ``unanswered`` to each rollout.

        Sites that have failed or refuse are asked first, with the sites whose turn is next; then sites that may
        override a key.
        """
        wanted: list[tuple[int, str, WaveSite]] = []
        for rollout_row in rollouts:
            rows = [row for wave in rollout_row.waves for row in wave if row.presence == "alive"]
            wanted += [(_TOLD.index(row.stage), rollout_row.name, row) for row in rows if row.stage in _TOLD]
            wanted += [(0, rollout_row.name, row) for row in rows if row.stage == "waiting"][:1]
            wanted += [(_TOLD.index("refuses"), rollout_row.name, row) for row in rows if row.waits_for_window]
        wanted.sort(key=lambda entry: entry[0])

        async def ask(name: str) -> dict[str, str]:
            return (await self._core.questions.ask(name, SETTINGS_REASONS, NOTHING))["reasons"]

        found = await ask_fleet([row.name for _, _, row in wanted], ask, sites_max=ASKED_MAX)
        for _, document, row in wanted:
            if row.name in found.answers:
                row.reason = found.answers[row.name].get(document, "")
        for rollout in rollouts:
            names = [row.name for _, document, row in wanted if document == rollout.name]
            rollout.unanswered = found.select(names).list_unanswered()

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(self.shown(is_for_operator=True))

        async def rollouts(request: web.Request) -> web.Response:
            query = request.query
            found = await self.rollouts(
                query.get("name", ""), has_reasons="reasons" in query, has_warnings="warnings" in query
            )
            return answer(SettingsRollouts(documents=found))

        async def overview(request: web.Request) -> web.Response:
            query = request.query
            return answer(SettingsOverview(documents=await self.overview(query.get("name", ""), query.get("find", ""))))

        return [
            web.get("/1/settings", show),
            LoginRoute("admin", web.get("/1/settings/rollouts", rollouts)),
            PageRoute("admin", web.get("/1/settings/overview", overview)),
        ]


def _content(body: FleetSettings, author: str) -> SettingsContent:
    values: Json = {}
    with suppress(Malformed):  # the sites refuse such a document, and say why
        values = values_of(body)
    lists = {key: list(getattr(body, key)) for key in ("sites", "regions", "tiers", "jurisdictions", "labels")}
    selects = {key: names[:NAMED_MAX] + ["…"] * (len(names) > NAMED_MAX) for key, names in lists.items() if names}
    return SettingsContent(values_=values, selects=selects, priority=body.priority, author=author)


def _add_details(site: WaveSite, told: RolloutProgress) -> None:
    site.stage = stage_word(told.stage, told.gate)
    site.reason = "it waits for its maintenance window" if told.waits_for_window else ""


def _silent(body: FleetSettings, view: SiteView) -> list[WaveSite]:
    """Return rows for the sites that the document selects by their certificates, but that report nothing about it."""
    id_, found = attempt_id(body), []
    for site, member in view.members.items() if body.is_active else ():
        if (identity := view.identity_of(site)) is None or reported(member.record.settings, id_):
            continue
        claims = identity.claims
        if selects_labels(body, claims.roles) and selects_place(body, place_of(claims), view.groups):
            is_older = not supports(member.record, Capability.SETTINGS)
            found.append(
                WaveSite(
                    name=claims.name,
                    presence="alive" if member.state == "alive" else "away",
                    stage="older" if is_older else "silent",
                    gate="",
                    reason="its version of Atoll takes no settings from the catalog" if is_older else "",
                )
            )
    return found

"""Reports how far the waves of a rollout have come, for models, upgrades and settings alike."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.daemon.core.findings import Finding
from agent.drivers.system.clock import monotonic_s
from agent.foundation.check_result import CheckResult
from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import GONE_ON, RolloutPeer, SiteRollout, find_held, late_sites, waves
from agent.logic.catalog.rollout_conditions import (
    KEYS,
    NEEDS,
    NO_CONDITIONS,
    find_checked,
    find_passed,
    find_required,
    judge_condition,
)
from agent.wire.answers.waves import ConditionCheck, OwnProgress, Waves, WaveSite
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import Condition, FailedCheck, RolloutProgress, Stage

_NO_PROGRESS = RolloutProgress(b"", Stage.WAITING)


def wave_report(
    terms: Rollout,
    order: str,
    sites: Mapping[SiteId, RolloutPeer],
    add_details: Callable[[WaveSite, RolloutProgress], None],
    *,
    me: SiteId | None = None,
    others: Iterable[WaveSite] = (),
) -> Waves:
    """Return the sites wave by wave.

    Sites that take no part stand at the end of the last wave. So do those outside their maintenance window.

    Args:
        terms: those of the document.
        order: the text from which the order of the sites is derived, as for ``waves``.
        sites: all that report on the rollout, this site included.
        add_details: sets further keys of a site's row, or another stage.
        me: the site whose presence is shown as ``this site``.
        others: rows of further sites that take no part.
    """
    checked = find_checked(terms) | Condition.GOLDEN

    def row(peer: RolloutPeer) -> WaveSite:
        told = peer.trial or _NO_PROGRESS
        site = WaveSite(
            name=peer.name,
            presence="this site" if peer.site == me else peer.presence,
            stage=told.stage.name.lower(),
            gate="" if told.gate is FailedCheck.NONE else told.gate.name.lower(),
            measured=[KEYS[condition] for condition in find_passed([told]) & checked],
        )
        add_details(site, told)
        if told.waits_for_window:
            site.stage = "waiting"
            site.waits_for_window = True
            site.window_at = told.window_at_s or None
        return site

    able = [site for site, peer in sites.items() if peer.stage is not Stage.UNABLE]
    planned = [[sites[site] for site in wave] for wave in waves(terms, order, able)]
    rows = [[row(peer) for peer in wave] for wave in planned]
    if outside := [*(row(peer) for peer in sites.values() if peer.stage is Stage.UNABLE), *others]:
        rows = rows or [[]]
        rows[-1] += sorted(outside, key=lambda site: site.name)
    return Waves(
        is_stopped=any(peer.stage in (Stage.FAILED, Stage.STOPPED) for peer in sites.values()),
        is_held=bool(find_held(sites.values())),
        waves=rows,
        late=[peer.name for peer in late_sites(planned)],
    )


def report_checks(
    terms: Rollout, trials: Sequence[RolloutProgress], default_ratio: float = 0.0, tests: Condition = NO_CONDITIONS
) -> list[ConditionCheck]:
    """Return a row for each condition of the terms, and for the further ``tests`` of a version."""
    required = find_required(terms, default_ratio) | tests
    has_passed = any(trial.stage in GONE_ON for trial in trials)
    rows = []
    for condition in find_checked(terms) | tests:
        result, sites = judge_condition(terms, condition, trials)
        why = f"it takes {NEEDS[condition]}"
        if condition not in required:
            why += "; it is a default, so nothing waits for it"
        elif any(trial.rollout == terms.waived for trial in trials):
            why += "; an admin has let it pass without"
        elif has_passed:
            why = "sites have passed before it was set, or with a release before 0.5, which reports no measurements"
        rows.append(
            ConditionCheck(
                condition=KEYS[condition],
                result=result,
                sites=sites,
                is_required=condition in required,
                why=why if result is CheckResult.NOT_MEASURED else "",
            )
        )
    return rows


def check_hold(part: SiteRollout, peers: Mapping[SiteId, RolloutPeer], name: str, resume: str) -> list[Finding]:
    """Return advice if this site waits for a measurement that no site is about to make. One site sends the alert."""
    held = [site.site for site in find_held([*peers.values(), part.as_peer("")])]
    if part.me not in held:
        return []
    return [
        Finding(
            "unmeasured-rollout",
            "advice",
            f"the rollout of {name} waits: {part.why_held}",
            f"make that measurement possible, or let it pass without: {resume} --unmeasured",
            "site" if part.me == min(held) else "elsewhere",
            alert_key=f"unmeasured rollout {name}",
            fleet_problem=f"the rollout of {name} waits for a condition that is not measured",
        )
    ]


def own_progress(part: SiteRollout | None, why_outside: str = "") -> OwnProgress:
    """Return how far this site is; without ``part``, it takes no part."""
    if part is None:
        return OwnProgress(stage="outside", reason="", waiting=why_outside, patience_left_s=None)
    return OwnProgress(
        stage=part.state.stage.name.lower(),
        reason=part.state.reason,
        waiting=part.why_waiting,
        patience_left_s=part.patience_left_s(monotonic_s()),
    )

"""Reports how far the waves of a rollout have come, for models, upgrades and settings alike."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.daemon.api.json_bodies import Json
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
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import Condition, Gate, RolloutProgress, Stage

_NO_PROGRESS = RolloutProgress(b"", Stage.WAITING)


def wave_report(
    terms: Rollout,
    order: str,
    sites: Mapping[SiteId, RolloutPeer],
    details: Callable[[RolloutProgress], Json],
    *,
    me: SiteId | None = None,
    others: Iterable[Json] = (),
) -> Json:
    """Return the keys is_stopped, is_held, waves [[{name, presence, stage, gate, measured}]] and late.

    is_held: it waits for a measurement. late: the names of slow sites.

    Sites that take no part stand at the end of the last wave. So do those outside their maintenance window, which have
    the further keys waits_for_window and window_at (None: not told).

    Args:
        terms: those of the document.
        order: the text from which the order of the sites is derived, as for ``waves``.
        sites: all that report on the rollout, this site included.
        details: returns further keys of a site's row, or other values for those above.
        me: the site whose presence is shown as ``this site``.
        others: rows of further sites that take no part.
    """
    checked = find_checked(terms) | Condition.GOLDEN

    def row(peer: RolloutPeer) -> Json:
        told = peer.trial or _NO_PROGRESS
        window = {"stage": "waiting", "waits_for_window": True, "window_at": told.window_at_s or None}
        return {
            "name": peer.name,
            "presence": "this site" if peer.site == me else peer.presence,
            "stage": told.stage.name.lower(),
            "gate": "" if told.gate is Gate.NONE else told.gate.name.lower(),
            "measured": [KEYS[condition] for condition in find_passed([told]) & checked],
            **details(told),
            **(window if told.waits_for_window else {}),
        }

    able = [site for site, peer in sites.items() if peer.stage is not Stage.UNABLE]
    planned = [[sites[site] for site in wave] for wave in waves(terms, order, able)]
    rows = [[row(peer) for peer in wave] for wave in planned]
    if outside := [*(row(peer) for peer in sites.values() if peer.stage is Stage.UNABLE), *others]:
        rows = rows or [[]]
        rows[-1] += sorted(outside, key=lambda site: site["name"])
    return {
        "is_stopped": any(peer.stage in (Stage.FAILED, Stage.STOPPED) for peer in sites.values()),
        "is_held": bool(find_held(sites.values())),
        "waves": rows,
        "late": [peer.name for peer in late_sites(planned)],
    }


def report_checks(
    terms: Rollout, trials: Sequence[RolloutProgress], default_ratio: float = 0.0, tests: Condition = NO_CONDITIONS
) -> list[Json]:
    """Return a row for each condition of the terms, and for the further ``tests`` of a version.

    Keys: condition, result, sites (that have measured it), is_required (the user has set it), why (it is not measured).
    """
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
            {
                "condition": KEYS[condition],
                "result": result,
                "sites": sites,
                "is_required": condition in required,
                "why": why if result is CheckResult.NOT_MEASURED else "",
            }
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


def own_progress(part: SiteRollout | None, why_outside: str = "") -> Json:
    """Return the keys stage, reason, waiting and patience_left_s of this site; without ``part``, it takes no part."""
    if part is None:
        return {"stage": "outside", "reason": "", "waiting": why_outside, "patience_left_s": None}
    return {
        "stage": part.state.stage.name.lower(),
        "reason": part.state.reason,
        "waiting": part.why_waiting,
        "patience_left_s": part.patience_left_s(monotonic_s()),
    }

"""Reports how far the waves of a rollout have come, for models, upgrades and settings alike."""

from collections.abc import Callable, Iterable, Mapping

from agent.catalog.rollout import RolloutPeer, SiteRollout, late_sites, waves
from agent.daemon.api.json_bodies import Json
from agent.drivers.system.clock import monotonic_s
from agent.foundation.ids import SiteId
from agent.wire.catalog_documents import Rollout
from agent.wire.membership_records import Gate, RolloutProgress, Stage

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
    """Return the keys is_stopped, waves [[{name, presence, stage, gate}]] and late (names of slow sites).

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

    def row(peer: RolloutPeer) -> Json:
        told = peer.trial or _NO_PROGRESS
        window = {"stage": "waiting", "waits_for_window": True, "window_at": told.window_at_s or None}
        return {
            "name": peer.name,
            "presence": "this site" if peer.site == me else peer.presence,
            "stage": told.stage.name.lower(),
            "gate": "" if told.gate is Gate.NONE else told.gate.name.lower(),
            **details(told),
            **(window if told.waits_for_window else {}),
        }

    able = [site for site, peer in sites.items() if peer.stage is not Stage.UNABLE]
    planned = [[sites[site] for site in wave] for wave in waves(terms, order, able)]
    rows = [[row(peer) for peer in wave] for wave in planned]
    if outside := [*(row(peer) for peer in sites.values() if peer.stage is Stage.UNABLE), *others]:
        rows = rows or [[]]
        rows[-1] += sorted(outside, key=lambda one: one["name"])
    return {
        "is_stopped": any(peer.stage in (Stage.FAILED, Stage.STOPPED) for peer in sites.values()),
        "waves": rows,
        "late": [peer.name for peer in late_sites(planned)],
    }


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

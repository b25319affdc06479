"""Gets the counts of failures and false alarms from other sites that compare the same two versions.

They are figures of ``atoll learning status --fleet``, so a floor or a residency withholds them in the same way. This
site's verdict and figures then derive from them, so it uses only those whose residency its own samples keep too.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from typing import Any, Final

from agent.daemon.api.json_bodies import Json
from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.drivers.system.clock import monotonic_s
from agent.features.learning.daemon.comparisons import sample_origins
from agent.features.learning.logic.learning_messages import CaseCounts
from agent.foundation.errors import Malformed
from agent.logic.catalog.rollout import RolloutPeer
from agent.wire.answers.learning import LearningReport
from agent.wire.membership_records import Comparison
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.origin import Origin
from agent.wire.questions import LEARNING
from agent.wire.residency_matching import Group, stays_within

SITES_MAX: Final = 64
"""Even with one failure each, so many sites have what a proof takes. Their names choose them, and not their results."""
PAUSE_S_MIN, PAUSE_S_MAX = 5.0, 3600.0
"""Logs tend to arrive together. So a site asks soon after a new case of its own, and then ever less often."""
WAIT_S: Final = 20.0
_SAME: Final = ("model", "version", "served", "metric")


class PooledEvidence:
    """Asks only while this site compares two versions on readings."""

    def __init__(self, core: Core, status: Callable[[], Json], by_holder: dict[str, tuple[CaseCounts, ...]]) -> None:
        """``status`` returns the worker's last report, and ``by_holder`` gets the counts for each comparison."""
        self._core, self._status, self._by_holder = core, status, by_holder

    async def run(self) -> None:
        """Keep ``by_holder`` up to date, for ever."""
        cases: object = None
        changed_at = asked_at = 0.0
        while True:
            await asyncio.sleep(PAUSE_S_MIN)
            running, now = self._running(), monotonic_s()
            if cases != (cases := [(own["holder"], own["wins"], own["losses"]) for own in running.values()]):
                changed_at = asked_at = now
            if not running:
                self._by_holder.clear()
            elif now - asked_at >= min(PAUSE_S_MAX, asked_at - changed_at):
                asked_at = now
                await self._ask(running)

    def _running(self) -> dict[str, Json]:
        return {
            name: comparison
            for name, status in self._status()["datasets"].items()
            for comparison in status.get("comparisons", ())
            if comparison.get("failures") and comparison["verdict"] == Comparison.RUNNING
            if not comparison.get("is_previous")
        }

    async def _ask(self, running: Mapping[str, Json]) -> None:
        core = self._core

        async def ask(name: str) -> LearningReport:
            return await core.questions.ask(name, LEARNING, LEARNING.arguments())

        rollouts, models = core.site.site_blobs.rollouts, {own["model"] for own in running.values()}
        deployments = [deployment for deployment in rollouts.running() if deployment.model in models]
        peers = [peer for deployment in deployments for peer in rollouts.peers(deployment).values()]
        found = await ask_fleet(order_sites(living_names(core.site), peers), ask, wait_s=WAIT_S, sites_max=SITES_MAX)
        self._by_holder.clear()
        self._by_holder |= {
            own["holder"]: pick_counts(
                found.answers.values(), name, own, sample_origins(core, self._status(), name), core.site.trust.groups
            )
            for name, own in running.items()
        }


def order_sites(names: Iterable[str], peers: Iterable[RolloutPeer]) -> list[str]:
    """Put first the sites that compare, whatever their verdict, because they may be few in a large fleet."""
    comparing = {
        peer.name
        for peer in peers
        if peer.trial and (peer.trial.is_withheld or peer.trial.comparison not in (Comparison.NONE, Comparison.UNABLE))
    }
    return sorted(sort_for_sample(names), key=lambda name: name not in comparing)


def pick_counts(
    reports: Iterable[Mapping[str, Any]], dataset: str, own: Json, origins: Sequence[Origin], groups: Sequence[Group]
) -> tuple[CaseCounts, ...]:
    """Return each site's counts for the same comparison as ``own``, if samples with these origins may use them."""

    def is_kept(residency: Sequence[str]) -> bool:
        return any(stays_within(origin.residency, tuple(residency), groups) for origin in origins)

    found = []
    for report in reports:
        with suppress(LookupError, TypeError, AttributeError, OverflowError, Malformed):  # withheld, or an older site
            row = {row["dataset"]: row for row in report["datasets"]}[dataset]
            same = [other for other in row["comparisons"] if all(other[key] == own[key] for key in _SAME)]
            if not same[0]["is_previous"] and all(map(is_kept, row["residencies"])):
                found.append(_checked(same[0]["failures"]["counts"]))
    return tuple(found)


def _checked(counts: Mapping[str, Any]) -> CaseCounts:
    unchecked = CaseCounts(*(counts[field.name] for field in fields(CaseCounts)))
    return unpack(CaseCounts, pack(replace(unchecked, gain_by_readings=1.0 * unchecked.gain_by_readings)))

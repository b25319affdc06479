"""Watches the model of one collecting data set: its drift, and the comparisons with its candidates."""

from collections.abc import Sequence
from dataclasses import asdict
from itertools import takewhile
from typing import Any, Final

from agent.drivers.database.sample_store import RESERVE
from agent.learning.drift import Drift
from agent.wire.internal.learning_messages import Watched
from agent.wire.membership_records import Comparison
from agent.workers.learning.collector import Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.observations import Observation
from agent.workers.learning.quality_watch import QualityWatch
from agent.workers.learning.reserve import Reserve
from agent.workers.learning.shadow import Shadow

RESULTS_MAX: Final = 10
"""Earlier comparisons that are shown."""
SAVE_EVERY_S: Final = 600
"""A restart loses this much of the current hour's answers, which only makes its mean less exact."""


class Monitor:
    """Its state is in the data set's store, and its methods raise that store's errors."""

    def __init__(self, collector: Collector, models: LocalModels) -> None:
        self.collector, self._models, self._store = collector, models, collector.store
        self.drift = Drift(**{"earlier": self._store.fact("drift_earlier") or []} | (self._store.fact("drift") or {}))
        self.quality = QualityWatch(collector)
        self._results: list[dict[str, Any]] = self._store.fact("comparisons") or []
        self._shadows: dict[str, Shadow] = {}
        self._reserve = Reserve(collector)
        self._watched: Watched | None = None
        self._saved: object = None
        collector.on_forget.append(self._drop_requests)

    def observe(self, seen: Sequence[Observation]) -> None:
        """Take the rows of one request, with the answers of the served version."""
        self.quality.observe(seen)
        for one in seen:
            if one.result.confidence is not None and 0 <= one.result.confidence <= 1:
                self.drift.observe(one.result.confidence, one.at)
        for shadow in self._shadows.values():
            shadow.offer(seen)

    def follow(self, watched: Watched, now_s: float) -> None:
        """Begin or end a comparison, count its labels, and close the hour of the drift test."""
        if watched != self._watched:
            self._change(watched)
            self._watched = watched
        for shadow in self._shadows.values():
            shadow.count(now_s)
        others = [result for result in self._results if result["holder"] not in self._shadows]
        self._keep_results([shadow.report for shadow in self._shadows.values()] + others)
        verdicts = (result["verdict"] for result in self._results if not result.get("is_previous"))
        undecided = [*takewhile((Comparison.RUNNING, Comparison.NONE).__contains__, verdicts)].count(Comparison.NONE)
        self._reserve.follow(undecided, now_s, is_comparing=watched.candidate is not None)
        self.drift.advance(now_s)
        self.collector.is_boosted = bool(self.drift.since_s)
        if (state := (now_s // SAVE_EVERY_S, self.drift.version)) != self._saved:
            drift = asdict(self.drift)
            self._store.set_fact("drift_earlier", drift.pop("earlier"))  # an older release would refuse the key
            self._store.set_fact("drift", drift)
            self._saved = state
        self.quality.follow(watched, now_s)

    async def compare_next(self) -> bool:
        """See ``Shadow.compare_next``."""
        if self.collector.awaits_release:
            return False
        return True in [await shadow.compare_next() for shadow in [*self._shadows.values()]]

    def status(self) -> dict[str, Any]:
        """Return the comparisons, the newest first, and the state of the drift test."""
        drift = self.drift
        return {
            "comparisons": sorted(self._results, key=lambda result: result.get("is_previous", False)),
            "drift": {"level": drift.level, "since_s": int(drift.since_s), "hours_lacking": drift.windows_lacking},
            "quality": self.quality.status(),
        }

    def _drop_requests(self) -> None:
        for shadow in self._shadows.values():
            shadow.drop_requests()

    def _change(self, watched: Watched) -> None:
        if watched.serving:
            self.drift.serves(watched.serving)
        wanted = {version.holder: version for version in (watched.candidate, watched.previous) if version}
        for holder in self._store.holders() - {RESERVE, *wanted}:
            self._store.release(holder)
        self._keep_results([result if result["holder"] in wanted else _ended(result) for result in self._results])
        earlier = {result["holder"]: result for result in self._results}
        if watched.candidate and watched.candidate.holder not in earlier:
            self._reserve.make_room()
        self._shadows = {
            holder: self._shadows.get(holder) or Shadow(version, self.collector, self._models, earlier.get(holder, {}))
            for holder, version in wanted.items()
        }
        for holder, version in wanted.items():
            self._shadows[holder].candidate = version

    def _keep_results(self, results: list[dict[str, Any]]) -> None:
        if results != self._results:
            self._store.set_fact("comparisons", results[:RESULTS_MAX])
            self._results = results[:RESULTS_MAX]


def _ended(result: dict[str, Any]) -> dict[str, Any]:
    verdict = Comparison.NONE if result["verdict"] == Comparison.RUNNING else result["verdict"]
    return result | {"verdict": verdict, "unlabelled": 0, "obstacle": ""}

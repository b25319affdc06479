"""Watches the model of one collecting data set: its drift, its loss account, and the comparisons of its versions."""

import math
from collections.abc import Sequence
from dataclasses import asdict
from itertools import takewhile
from typing import Any, Final

from agent.features.learning.drivers.sample_store import RESERVE
from agent.features.learning.logic.answers import Review
from agent.features.learning.logic.drift import Drift
from agent.features.learning.logic.learning_messages import Candidate, WatchedVersions
from agent.features.learning.logic.rollback_reasons import explain_return, note_cause
from agent.features.learning.workers.account_keeper import AccountKeeper
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.failure_scoring import SCORED_CASES
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.observations import Observation
from agent.features.learning.workers.quality_watch import QualityWatch
from agent.features.learning.workers.reserved_labels import ReservedLabels
from agent.features.learning.workers.result_origins import ResultOrigins
from agent.features.learning.workers.shadow import DECLINED_BY_PERSON, WITHHELD_S_MAX, ShadowEvaluation
from agent.foundation.errors import UsageError
from agent.wire.answers.learning import ComparedVersions, DriftState
from agent.wire.membership_records import Comparison

RESULTS_MAX: Final = 10
"""Earlier comparisons that are shown."""
SAVE_EVERY_S: Final = 600
"""A restart loses this much of the current hour's answers, which only makes its mean less exact."""
_MISSED_SWITCH: Final = "the next candidate came before the site had switched, so that one is compared instead"


class Monitor:
    """Its state is in the data set's store, and its methods raise that store's errors."""

    def __init__(self, collector: Collector, models: LocalModels) -> None:
        self.collector, self._models, self._store = collector, models, collector.store
        earlier: dict[str, Any] = {"earlier": self._store.fact("drift_earlier") or []}
        self.drift = Drift(**earlier | (self._store.fact("drift") or {}))
        self.quality = QualityWatch(collector)
        self._account = AccountKeeper(collector, models, self.quality.is_fair)
        self._results: list[dict[str, Any]] = self._store.fact("comparisons") or []
        self._origins = ResultOrigins(collector)
        self._shadows: dict[str, ShadowEvaluation] = {}
        self._reserve = ReservedLabels(collector)
        self._watched: WatchedVersions | None = None
        self._saved: object = None
        self._switching_since: float | None = None
        collector.on_forget.append(self._drop_requests)

    def observe(self, seen: Sequence[Observation]) -> None:
        """Take the rows of one request, with the answers of the served version."""
        self.quality.observe(seen)
        for observation in seen:
            if observation.result.confidence is not None and 0 <= observation.result.confidence <= 1:
                self.drift.observe(observation.result.confidence, observation.at)
        for shadow in self._shadows.values():
            shadow.offer(seen)

    def follow(self, watched: WatchedVersions, now_s: float) -> None:
        """Begin or end a comparison, count its labels, and close the hour of the drift test."""
        if watched != self._watched:
            self._change(watched)
            self._watched = watched
        self.quality.follow(watched, now_s)
        self._account.follow(watched.budget, now_s)
        for shadow in self._shadows.values():
            shadow.count(now_s, is_lead_enough=self._is_lead_enough(shadow.candidate, watched))
            if shadow.candidate.is_previous:
                shadow.report = note_cause(shadow.report, self._account.status())
        self._keep_reports()
        self._free_scored_labels(watched, now_s)
        verdicts = (result["verdict"] for result in self._results if not result.get("is_previous"))
        undecided = [*takewhile((Comparison.RUNNING, Comparison.NONE).__contains__, verdicts)].count(Comparison.NONE)
        if self.collector.normal_class:  # a reserve would split failures, and their scores are inherited instead
            undecided = 0
        self._reserve.follow(undecided, now_s, is_comparing=watched.candidate is not None)
        self.drift.advance(now_s)
        self.collector.is_boosted = bool(self.drift.since_s)
        if (state := (now_s // SAVE_EVERY_S, self.drift.version)) != self._saved:
            drift = asdict(self.drift)
            self._store.set_fact("drift_earlier", drift.pop("earlier"))  # an older release would refuse the key
            self._store.set_fact("drift", drift)
            self._saved = state

    async def compare_next(self) -> bool:
        """See ``ShadowEvaluation.compare_next``; the account takes its turn too."""
        if self.collector.awaits_release:
            return False
        has_compared = True in [await shadow.compare_next() for shadow in [*self._shadows.values()]]
        return await self._account.answer_next() or has_compared

    def status(self) -> dict[str, Any]:
        """Return the comparisons, the newest first, the state of the drift test, and what all figures derive from."""
        drift = self.drift
        return {
            "origins": sorted(self._origins.with_present()),
            "comparisons": sorted(self._results, key=lambda result: result.get("is_previous", False)),
            "drift": DriftState(level=drift.level, since_s=int(drift.since_s), hours_lacking=drift.windows_lacking),
            "quality": self.quality.status(),
            "account": self._account.status(),
        }

    def review(self) -> Review:
        """Return the running comparison of the candidate, with what a person needs to decide it."""
        if shadow := self._running():
            return shadow.review()
        return Review(
            comparison=None,
            disputes=[],
            disputes_total=0,
            lost_alarms=[],
            required_cases=0,
            problem="",
            is_checking=False,
        )

    def decide(self, version: str, served: str = "", *, is_accepted: bool, is_trial: bool) -> ComparedVersions:
        """Store a person's verdict, and return the two versions; raises ``UsageError`` if it cannot be taken.

        ``served``: the version that the person has seen beside it, if that is known.
        """
        look = f"see atoll learning review {self.collector.name}"
        if (shadow := self._running()) is None:
            mend = "see atoll learning status; to compare a declined version anew: atoll rollout resume MODEL --again"
            raise UsageError(f"no candidate is being compared on {self.collector.name}", mend=mend)
        candidate = shadow.candidate
        if version not in (candidate.version, f"{candidate.model}:{candidate.version}"):
            raise UsageError(f"the candidate is version {candidate.version}, and not {version!r:.80}", mend=look)
        if served not in ("", candidate.served):
            raise UsageError(f"the site now serves version {candidate.served}, and not {served!r:.80}", mend=look)
        if is_accepted and (why := shadow.veto()):
            raise UsageError(f"version {candidate.version} cannot be accepted now", why=why, mend=look)
        if not is_trial:
            shadow.overrule(is_accepted=is_accepted)
            self._keep_reports()
        return ComparedVersions(model=candidate.model, version=candidate.version, served=candidate.served)

    def _is_lead_enough(self, candidate: Candidate, watched: WatchedVersions) -> bool:
        is_covered = watched.budget is not None and watched.budget.model == candidate.model
        return is_covered and not candidate.is_previous and self._account.is_lead_enough

    def _of_candidate(self) -> ShadowEvaluation | None:
        return next((shadow for shadow in self._shadows.values() if not shadow.candidate.is_previous), None)

    def _running(self) -> ShadowEvaluation | None:
        shadow = self._of_candidate()
        return shadow if shadow and shadow.is_running else None

    def _keep_reports(self) -> None:
        others = [result for result in self._results if result["holder"] not in self._shadows]
        self._origins.note(self._shadows.keys(), [result["holder"] for result in others])
        self._keep_results([shadow.report for shadow in self._shadows.values()] + others)

    def _free_scored_labels(self, watched: WatchedVersions, now_s: float) -> None:
        """The labels that have proved a candidate wait for its switch, which the next cycle's version would end."""
        shadow = self._of_candidate()
        if watched.is_switching or (shadow and shadow.report["verdict"] == Comparison.BETTER):
            self._switching_since = self._switching_since or now_s
            if now_s < self._switching_since + WITHHELD_S_MAX:
                return
        else:
            self._switching_since = None
        self.collector.set_scored_until(shadow.scored_until if shadow and shadow.is_running else math.inf)

    def _pass_on_scores(self, candidate: Candidate) -> None:
        """Keep the evidence of the last candidate for this one, unless it was against another version, or negative.

        A candidate whose time has run out, or that has failed a check, leaves its evidence too.
        """
        last = self._last_result()
        is_same = last and (last["model"], last["served"]) == (candidate.model, candidate.served)
        if not (last and is_same) or last["reason"] == DECLINED_BY_PERSON.reason or last["losses"] > last["wins"]:
            self._store.clear_scores()
            self._store.set_fact(SCORED_CASES, None)

    def _note_missed_switch(self, successor: Candidate) -> None:
        last = self._last_result()
        if last and last["verdict"] == Comparison.BETTER and last["served"] == successor.served:
            missed = last | {"reason": "; ".join(filter(None, (last["reason"], _MISSED_SWITCH)))}
            self._keep_results([missed if result is last else result for result in self._results])

    def _last_result(self) -> dict[str, Any] | None:
        return next((result for result in self._results if not result.get("is_previous")), None)

    def _drop_requests(self) -> None:
        self._store.set_fact(SCORED_CASES, None)
        for shadow in self._shadows.values():
            shadow.drop_requests()

    def _change(self, watched: WatchedVersions) -> None:
        if watched.serving:
            self.drift.serves(watched.serving)
        wanted = {version.holder: version for version in (watched.candidate, watched.previous) if version}
        for holder in self._store.holders() - {RESERVE, *wanted}:
            self._store.release(holder)
        results = [result if result["holder"] in wanted else _ended(result) for result in self._results]
        self._keep_results(explain_return(results, watched.serving.split()))
        earlier = {result["holder"]: result for result in self._results}
        if watched.candidate and watched.candidate.holder not in earlier:
            self._reserve.make_room()
            self._pass_on_scores(watched.candidate)
            if self._watched and self._watched.is_switching:
                self._note_missed_switch(watched.candidate)
        self._shadows = {
            holder: self._shadows.get(holder)
            or ShadowEvaluation(version, self.collector, self._models, earlier.get(holder, {}))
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

"""Runs a candidate on inputs that the served version has answered, and scores the two by the labels of their disputes.

Only inputs that arrived after the candidate count, and only once, so it cannot have been trained on them.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict
from random import Random
from typing import Any, Final

import orjson

from agent.drivers.database.sample_store import Sample
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable
from agent.learning.disputes import THUMBNAIL_SIDE, Repeats, error, gain
from agent.learning.labels import Label, label_of
from agent.learning.sampling import DAY_S
from agent.learning.sign_test import LABELS_MAX, Score
from agent.serving.error_responses import DeadlineExceeded
from agent.wire.internal.learning_messages import Candidate
from agent.wire.membership_records import Comparison
from agent.workers.learning.collector import BOOST, Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.observations import Input, Observation
from agent.workers.learning.pictures import Picture

UNLABELLED_MAX: Final = 50
"""Disputes that wait for a labeller; most comparisons need fewer."""
DISPUTES_MAX: Final = 2 * LABELS_MAX
"""Including those that a teacher was too unsure to label."""
WAITING_MAX: Final = 64
WAITING_BYTES_MAX: Final = 16 << 20
"""Inputs that wait for the candidate, and the size of their requests. Further ones are not compared."""
FRAMES_APART_S_MIN: Final = 1.0
DAYS_MAX: Final = 30
"""A candidate takes memory, so it is declined if it has not proved better by then."""
_NOT_NOW: Final = (Busy, NotFound, Refused, Unreachable, DeadlineExceeded)
_Answers = tuple[Label | None, Label | None]


class Shadow:
    """One comparison. It goes on after a restart, so that a candidate gets no second chance."""

    def __init__(self, candidate: Candidate, collector: Collector, models: LocalModels) -> None:
        self.candidate, self._collector, self._models, self._store = candidate, collector, models, collector.store
        self._begun_s: float = (self._store.fact("begun") or {}).get(candidate.holder, wall_s())
        self._store.set_fact("begun", {candidate.holder: self._begun_s})
        self._fed_back_s = self._begun_s
        self._waiting: deque[Observation] = deque()
        self._fed_back: deque[str] = deque()
        self._next_frame_at: dict[str, float] = {}
        self._repeats: Repeats | None = None
        self._used = {
            _identity(one.cells, one.digest, one.row)
            for one in self._store.samples()
            if one.held_for == candidate.holder or (one.at < self._begun_s and one.label is not None)
        }
        self._random = Random()  # noqa: S311 - not a secret
        self._obstacle, self._room = "", 0
        self.report: dict[str, Any] = {}
        self.count()

    def offer(self, seen: Sequence[Observation]) -> None:
        """Queue rows of a request, if more disputes are needed. They are drawn at random, as a batch may be sorted."""
        request, places = seen[0].request, WAITING_MAX - len(self._waiting)
        if not self._room or not self.candidate.is_ready:
            return
        size = sum({one.request.id: len(one.request.body) for one in self._waiting}.values())
        if size < WAITING_BYTES_MAX and seen[0].at >= self._begun_s and self._is_due(request.source):
            self._waiting += self._random.sample(seen, min(len(seen), places))

    async def compare_next(self) -> bool:
        """Run the candidate on one input; False if there is none, or the site is busy."""
        if not self.candidate.is_ready or self.report["verdict"] != Comparison.RUNNING:
            return False
        if not self._fed_back and (found := self._store.fed_back(self._begun_s, self._fed_back_s)):
            self._fed_back_s = max(found.values())
            self._fed_back += self._random.sample([*found], len(found))
        try:
            if self._fed_back:
                await self._compare_labelled(self._store.sample(self._fed_back.popleft()))
            elif self._waiting:
                await self._compare_new(self._waiting.popleft())
            else:
                return False
        except (*_NOT_NOW, FileNotFoundError):
            self._obstacle = "this site is too busy to run both versions, or does not serve them itself"
            return False
        except AtollError:  # whose text may quote the sample
            self._obstacle = "the served version fails on the samples as they are kept; see docs/train/learning.md"
            return False
        return True

    def count(self) -> None:
        """Score the labels that have come, and renew ``report``."""
        self._store.give_turns()
        disputes, obstacle = self._store.disputes(self.candidate.holder), self._obstacle
        labelled = [one for one in disputes if one[0].label is not None]
        trusted = [one for one in labelled if one[0].labeller != "application"]
        if len(trusted) < len(labelled) and self._collector.task == "class" and not self._store.has_confirmation():
            # The served version would lose every dispute, however bad the candidate is.
            labelled, obstacle = trusted, "feedback counts only once applications also confirm right answers"
        score = Score().after(gain(*answers, one.label) for one, answers in labelled if one.label is not None)
        verdict, unlabelled = score.verdict, [one for one, _ in disputes if one.label is None]
        if verdict is Comparison.RUNNING and wall_s() > self._begun_s + DAYS_MAX * DAY_S:
            verdict = Comparison.NOT_BETTER
        room = min(UNLABELLED_MAX - sum(not one.teacher for one in unlabelled), DISPUTES_MAX - len(disputes))
        self._room = max(0, room) if verdict is Comparison.RUNNING else 0
        self.report = asdict(score) | {
            "model": self.candidate.model,
            "version": self.candidate.version,
            "served": self.candidate.served,
            "holder": self.candidate.holder,
            "begun_s": int(self._begun_s),
            "verdict": verdict,
            "unlabelled": len(unlabelled),
            "obstacle": obstacle,
        }

    def _is_due(self, source: str) -> bool:
        return monotonic_s() >= self._next_frame_at.get(source, 0.0)

    async def _compare_new(self, seen: Observation) -> None:
        source, collector = seen.request.source, self._collector
        if not (self._room and self._is_due(source)):
            return
        identity = _identity(seen.input, seen.digest, seen.row)
        answers = await self._dispute(seen.input, identity, source, label_of(seen.result, collector.classes))
        if answers is not None and (sample := await collector.keep(seen, self.candidate.holder)) is not None:
            self._store.set_dispute(sample, self.candidate.holder, answers)
            self._room = max(0, self._room - 1)
            if source:  # the next frames show the same people
                apart_s = DAY_S / max(1, BOOST * collector.terms.samples_per_day)
                self._next_frame_at[source] = monotonic_s() + max(FRAMES_APART_S_MIN, apart_s)

    async def _compare_labelled(self, sample: Sample) -> None:
        """An application labels what it likes, which is seldom what was held for it."""
        identity = _identity(sample.cells, sample.digest, sample.row)
        if answers := await self._dispute(self._collector.input_of(sample), identity, "", sample.answer):
            self._store.set_dispute(sample.id, self.candidate.holder, answers)

    async def _dispute(self, given: Input, identity: int, source: str, answered: Label | None) -> _Answers | None:
        """Return the answers of the served version and the candidate, if they differ on an input that is new."""
        if identity in self._used:
            return None
        if answered is None:
            self._obstacle = "the model's answers are neither classes, boxes nor single numbers"
            return None
        try:
            new = await self._ask(given, self.candidate.version)
        except _NOT_NOW:
            raise
        except AtollError:
            new = None  # loses against any answer
        self._obstacle = ""
        # The application may have named another version, or scaled its picture in another way.
        old = await self._ask(given, self.candidate.served) if error(new, answered) else None
        if old is None or not error(new, old):
            return None
        if isinstance(given, Picture) and not await self._is_new_picture(given, source, (old, new)):
            return None
        self._used.add(identity)
        return old, new

    async def _ask(self, given: Input, version: str) -> Label | None:
        result = await self._models.ask(self._collector.terms.model, given, (f"{self.candidate.model}:{version}",))
        return label_of(result, self._collector.classes)

    async def _is_new_picture(self, picture: Picture, source: str, answers: _Answers) -> bool:
        if self._repeats is None:
            self._repeats = Repeats()
            for sample, earlier in self._store.disputes(self.candidate.holder):
                if isinstance(kept := self._collector.input_of(sample), Picture):
                    await self._is_new_picture(kept, sample.source, earlier)
        return self._repeats.admit(await asyncio.to_thread(_thumbnail, picture), source, *answers)


def _identity(given: Input | None, digest: str, row: int) -> int:
    """A row is the same in whichever request it comes."""
    return hash(orjson.dumps(given, option=orjson.OPT_SORT_KEYS) if isinstance(given, dict) else (digest, row))


def _thumbnail(picture: Picture) -> bytes:
    pixels = picture.pixels()
    from PIL import Image  # noqa: PLC0415 - a site with only tables may lack it

    return Image.fromarray(pixels).convert("L").resize((THUMBNAIL_SIDE,) * 2, Image.Resampling.BOX).tobytes()

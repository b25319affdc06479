"""What a site may tell others about an exported model that it has checked."""

import math
from typing import Final, NamedTuple

from agent.logic.bundles.answer_checks import FALLBACKS, GENERATED, HELD_OUT, SOME_HELD_OUT, AnswerForm, CheckedRows
from agent.logic.training.trainer_messages import CheckReply

OTHER_ANSWERS: Final = "other answers to requests than in the evaluation"


class Verdict(NamedTuple):
    """The outcome of the check. It holds only fixed words, apart from a metric that differs."""

    difference: str = ""
    """How the model differs from the one that was evaluated; empty if it agrees."""
    fallback: AnswerForm = ""
    rows: CheckedRows = ""
    """``fallback`` and ``rows`` mean the same as in ``CheckReply``."""

    def limits(self, before: AnswerForm) -> bool:
        """Whether a model exported with the fallback ``before`` must be exported again with this verdict's fallback."""
        return FALLBACKS.index(self.fallback) > FALLBACKS.index(before)


def verdict_of(reply: CheckReply) -> Verdict:
    """Return the verdict for a trainer's reply, into which the job's code may have written anything."""
    rows = reply.rows if reply.rows in (HELD_OUT, SOME_HELD_OUT, GENERATED) else ""
    if reply.agrees:
        return Verdict(rows=rows)
    if rows:
        fallback = reply.fallback if reply.fallback in FALLBACKS else ""
        return Verdict(f"{OTHER_ANSWERS}, for {rows} rows", fallback, rows)
    if not reply.figure:
        return Verdict("other outputs than the model that was evaluated")
    name, figure = reply.figure[0]
    return Verdict(f"{name} {dict(reply.of_file).get(name, math.nan):.4g} instead of {figure:.4g}")

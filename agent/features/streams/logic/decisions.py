"""Reduces an answer to what the model has decided, because its scores differ nearly every time."""

import math
import re
from typing import Any, Final

_SCORE: Final = re.compile(r"(?i)(score|confidence|probabilit(y|ie)|likelihood|logit|(^|_)(p|proba?|conf))s?($|_)")
_EVIDENCE: Final = re.compile(r"(?i)(^|_)(z|sigma|deviation|distance|error|residual|loss|mse|margin|risk)s?($|_)")
"""Beside a verdict, these are scores too."""
_VERDICT: Final = re.compile(r"(?i)(^|_)(label|class|state|status|decision|verdict|prediction|result|alarm|anomaly)s?$")


def decision_of(answer: Any, score_min: float = 0.0) -> Any:
    """Return a value that is equal for answers with the same decision. ``score_min`` decides about bare scores."""
    if isinstance(answer, dict):
        return _reduce_object(answer, score_min)
    if isinstance(answer, list):
        return _reduce_list(answer, score_min)
    if score_min and isinstance(answer, float):
        return answer >= score_min
    return answer


def _reduce_list(parts: list[Any], score_min: float) -> Any:
    if _are_probabilities(parts):
        return {"best": parts.index(max(parts))}
    types = [type(part) for part in parts]
    has_verdict = bool in types or types == [str, float]
    if has_verdict:
        parts = [part for part in parts if not isinstance(part, float)]
    return [decision_of(part, score_min) for part in parts]


def _reduce_object(answer: dict[str, Any], score_min: float) -> dict[str, Any]:
    if _are_probabilities(list(answer.values())):
        return {"best": max(answer, key=lambda name: answer[name])}
    ignored = _find_ignored_scores(answer, score_min)
    decision = {}
    for key, part in answer.items():
        if key in ignored:
            continue
        if len(answer) == 1 or _SCORE.search(key):
            decision[key] = decision_of(part, score_min)
        else:
            decision[key] = decision_of(part)
    return decision


def _find_ignored_scores(answer: dict[str, Any], score_min: float) -> set[str]:
    """Return the keys of the scores that are no part of the decision."""
    scores = {key for key, part in answer.items() if _SCORE.search(key) and _types(part) <= {float, int, type(None)}}
    if any(_is_verdict(key, part) for key, part in answer.items()):
        evidence = {key for key, part in answer.items() if _types(part) == {float} and _EVIDENCE.search(key)}
        return scores | evidence
    if score_min or scores == answer.keys():
        return set()
    # A confidence is that of another part, but a score may be the result itself.
    return {key for key in scores if "score" not in key.lower()}


def _is_verdict(key: str, part: Any) -> bool:
    types = _types(part)
    if types == {bool}:
        return True
    return bool(_VERDICT.search(key)) and types in ({str}, {int})


def _are_probabilities(parts: list[Any]) -> bool:
    are_shares = len(parts) > 1 and all(isinstance(part, float) and part >= 0 for part in parts)
    return are_shares and math.isclose(sum(parts), 1, abs_tol=1e-5)


def _types(value: Any) -> set[type]:
    if isinstance(value, dict | list):
        return {kind for part in (value.values() if isinstance(value, dict) else value) for kind in _types(part)}
    return {type(value)}

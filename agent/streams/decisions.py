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
    parts = list(answer.values()) if isinstance(answer, dict) else answer
    if not isinstance(parts, list):
        return answer >= score_min if score_min and isinstance(answer, float) else answer
    if _are_probabilities(parts):
        best = parts.index(max(parts))
        return {"best": list(answer)[best] if isinstance(answer, dict) else best}
    if isinstance(answer, list):
        has_verdict = any(isinstance(part, bool) for part in parts) or [*map(type, parts)] == [str, float]
        return [decision_of(part, score_min) for part in parts if not (has_verdict and isinstance(part, float))]
    has_verdict = any(
        _types(part) == {bool} or (_VERDICT.search(key) and _types(part) in ({str}, {int}))
        for key, part in answer.items()
    )
    scores = {key for key, part in answer.items() if _SCORE.search(key) and _types(part) <= {float, int, type(None)}}
    if has_verdict:
        scores |= {key for key, part in answer.items() if _types(part) == {float} and _EVIDENCE.search(key)}
    elif score_min or scores == answer.keys():
        scores = set()
    else:  # a confidence is that of another part, but a score may be the result itself
        scores = {key for key in scores if "score" not in key.lower()}
    return {
        key: decision_of(part, score_min if len(answer) == 1 or _SCORE.search(key) else 0.0)
        for key, part in answer.items()
        if key not in scores
    }


def _are_probabilities(parts: list[Any]) -> bool:
    are_shares = len(parts) > 1 and all(isinstance(part, float) and part >= 0 for part in parts)
    return are_shares and math.isclose(sum(parts), 1, abs_tol=1e-5)


def _types(value: Any) -> set[type]:
    if isinstance(value, dict | list):
        return {kind for part in (value.values() if isinstance(value, dict) else value) for kind in _types(part)}
    return {type(value)}

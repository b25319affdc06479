"""Recognizes a model server's answer that has status 200, but lacks what the request has asked for."""

from typing import Any


def is_hollow(path: str, request: dict[str, Any], answer: dict[str, Any]) -> bool:
    """Whether an answer that is no stream is useless. JSON has null where a broken model has computed NaN."""
    if path == "/embeddings":
        return _lacks_vectors(request.get("input"), answer.get("data"))
    if path == "/rerank":
        return bool(request.get("documents")) and _lacks_scores(answer.get("results", answer.get("data")))
    return path.endswith("/completions") and not answer.get("choices")


def _lacks_vectors(inputs: Any, rows: Any) -> bool:
    if not inputs:
        return False
    if not isinstance(rows, list) or not rows:
        return True
    are_texts = isinstance(inputs, list) and isinstance(inputs[0], str)
    return (are_texts and len(rows) != len(inputs)) or not all(map(_has_vector, rows))


def _has_vector(row: Any) -> bool:
    vector = row.get("embedding") if isinstance(row, dict) else None
    if isinstance(vector, list) and None in vector:
        return False
    return bool(vector)


def _lacks_scores(rows: Any) -> bool:
    if not isinstance(rows, list):  # this route has no standard
        return False
    return not rows or any(isinstance(row, dict) and row.get("relevance_score", 0) is None for row in rows)

"""``atoll embed`` and ``atoll rerank``: ask an embedding model or a reranker through a site."""

import argparse
import json
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, gateway_response
from agent.cli.shared.client import Json, read_body
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import read_text

EMBEDDINGS_PATH, RERANK_PATH = "/v1/embeddings", "/v1/rerank"
BATCH_TEXTS = 2048
"""As many as a site takes in one request."""
PIPED_BYTES_MAX = 64 << 20
"""Far above what a site accepts by default."""


def embed(args: argparse.Namespace) -> int:
    """Print the vector of each text, as a line of JSON."""
    fields = {"input_type": args.input_type, "truncate": args.truncate or None}
    answer = embed_in_batches(args.model, _read_texts(args.texts), fields, partial(_send, args))
    if args.json:
        print_json(answer)
        return 0
    for vector in vectors_in(answer):
        print(json.dumps(vector))
    return 0


def rerank(args: argparse.Namespace) -> int:
    """Print the documents with their scores, the most relevant first."""
    documents = _read_texts(args.documents)
    fields = {"query": args.query, "documents": documents, "top_n": args.top, "truncate": args.truncate or None}
    answer = _send(args, RERANK_PATH, {"model": args.model, **fields})
    if args.json:
        print_json(answer)
        return 0
    for row in answer["results"]:
        print(f"{row['relevance_score']:.4f}  {clean(documents[row['index']])}")
    return 0


def embed_in_batches(model: str, texts: list[str], fields: Json, send: Callable[[str, Json | None], Json]) -> Json:
    """Return one answer for any number of texts; ``send`` posts a body to a path, or reads the path."""
    if len(texts) > BATCH_TEXTS and ":" not in model:  # the vectors of two versions cannot be compared
        model += ":" + send(f"/v2/models/{quote(model, safe='')}", None)["versions"][0]
    answer = send(EMBEDDINGS_PATH, {**fields, "model": model, "input": texts[:BATCH_TEXTS]})
    for first in range(BATCH_TEXTS, len(texts), BATCH_TEXTS):
        part = send(EMBEDDINGS_PATH, {**fields, "model": model, "input": texts[first : first + BATCH_TEXTS]})
        answer["data"] += ({**row, "index": first + row["index"]} for row in part["data"])
        answer["usage"] = dict(Counter(_count_tokens(answer)) + Counter(_count_tokens(part)))
    return answer


def _count_tokens(answer: Json) -> dict[str, int]:
    """A model server may leave them out, or add details."""
    return {key: count for key, count in (answer.get("usage") or {}).items() if isinstance(count, int)}


def vectors_in(answer: Json) -> list[list[float]]:
    """Return the vectors of an answer in the order of their texts."""
    return [row["embedding"] for row in sorted(answer["data"], key=lambda row: row["index"])]


def _read_texts(given: list[str]) -> list[str]:
    """Empty lines count too, so that each line of the output belongs to that of the input."""
    if given != ["-"]:
        return given
    piped = read_text(Path("-"), PIPED_BYTES_MAX)
    return [line.removesuffix("\r") for line in piped.removesuffix("\n").split("\n")] if piped else []


def _send(args: argparse.Namespace, path: str, fields: Json | None) -> Any:
    given = {name: value for name, value in (fields or {}).items() if value is not None}
    body = None if fields is None else json.dumps(given).encode()
    with gateway_response(args, path, body, {"Content-Type": "application/json"}) as (response, _):
        return json.loads(read_body(response, ANSWER_BYTES_MAX))

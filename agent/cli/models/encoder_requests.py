"""``atoll embed`` and ``atoll rerank``: ask an embedding model or a reranker through a site."""

import argparse
import json
from pathlib import Path
from typing import Any

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, gateway_response
from agent.cli.shared.client import Json, read_body
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import read_text

EMBEDDINGS_PATH, RERANK_PATH = "/v1/embeddings", "/v1/rerank"
PIPED_BYTES_MAX = 64 << 20
"""Far above what a site accepts by default."""


def embed(args: argparse.Namespace) -> int:
    """Print the vector of each text, as a line of JSON."""
    answer = _post(args, EMBEDDINGS_PATH, {"input": _read_texts(args.texts), "input_type": args.input_type})
    if args.json:
        print_json(answer)
        return 0
    for vector in vectors_in(answer):
        print(json.dumps(vector))
    return 0


def rerank(args: argparse.Namespace) -> int:
    """Print the documents with their scores, the most relevant first."""
    documents = _read_texts(args.documents)
    answer = _post(args, RERANK_PATH, {"query": args.query, "documents": documents, "top_n": args.top})
    if args.json:
        print_json(answer)
        return 0
    for row in answer["results"]:
        print(f"{row['relevance_score']:.4f}  {clean(documents[row['index']])}")
    return 0


def vectors_in(answer: Json) -> list[list[float]]:
    """Return the vectors of an answer in the order of their texts."""
    return [row["embedding"] for row in sorted(answer["data"], key=lambda row: row["index"])]


def _read_texts(given: list[str]) -> list[str]:
    """Empty lines count too, so that each line of the output belongs to that of the input."""
    if given != ["-"]:
        return given
    piped = read_text(Path("-"), PIPED_BYTES_MAX)
    return [line.removesuffix("\r") for line in piped.removesuffix("\n").split("\n")] if piped else []


def _post(args: argparse.Namespace, path: str, fields: Json) -> Any:
    content = {"model": args.model} | {name: value for name, value in fields.items() if value is not None}
    headers = {"Content-Type": "application/json"}
    with gateway_response(args, path, json.dumps(content).encode(), headers) as (response, _):
        return json.loads(read_body(response, ANSWER_BYTES_MAX))

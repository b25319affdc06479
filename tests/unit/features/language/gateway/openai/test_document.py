"""The OpenAPI document of OpenAI's API has all its routes, and its requests are what they take."""

from typing import Any

import jsonschema_rs
import pytest

from agent.features.language.gateway.openai.document import openai_document
from agent.features.language.logic.encoder_request import read_embedding_request, read_rerank_request
from tests.gateway_routes import ROUTES

PATHS = openai_document(ROUTES)["paths"]


def test_every_route_is_described() -> None:
    routes = [route for route in ROUTES if route.is_openai]
    served = {(route.method.lower(), route.path.replace(":.+", "")) for route in routes if route.method != "*"}
    described = {(method, path) for path, item in PATHS.items() for method in item}
    assert served == described


@pytest.mark.parametrize(
    ("path", "read", "request_"),
    [
        ("/v1/embeddings", read_embedding_request, {"input": "a", "dimensions": 3}),
        ("/v1/embeddings", read_embedding_request, {"input": [[1, 2], "b"], "encoding_format": "base64"}),
        ("/v1/rerank", read_rerank_request, {"query": "a", "documents": ["b"], "top_n": 1}),
    ],
)
def test_requests_by_the_document_are_taken(path: str, read: Any, request_: Any) -> None:
    schema = PATHS[path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    request_ = {"model": "m", **request_}
    jsonschema_rs.validate(schema, request_)
    read(request_)
    assert not jsonschema_rs.is_valid(schema, {**request_, "model": 5})

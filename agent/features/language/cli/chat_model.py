"""Chooses the model of ``atoll chat``, and says what there is if it is missing."""

import argparse
import json
from contextlib import suppress
from urllib.parse import quote

from agent.cli.models.gateway_request import ANSWER_BYTES_MAX, gateway_response
from agent.cli.models.model_source import advise_on_library_name
from agent.cli.shared.client import read_body
from agent.cli.shared.output import clean
from agent.foundation.errors import AtollError, NotFound, UsageError

MODELS_SHOWN_MAX = 10
_UNKNOWN = "there is no language model"
"""In the gateway's answer. Another 404 may come from a proxy that passes on only some routes."""


def choose_model(args: argparse.Namespace) -> str:
    """Return the only language model that the user may call.

    Raises:
        AtollError: there is none, or there are several.
    """
    names = _list_models(args)
    if not names:
        raise NotFound("there is no language model to chat with", mend=advise_on_library_name("NAME"))
    if len(names) > 1:
        raise UsageError(f"there are {len(names)} language models; name one", mend=_list_commands(names))
    return names[0]


def check_model(args: argparse.Namespace, model: str) -> None:
    """Raise ``NotFound`` before the user has typed a question. Other errors are left to that question."""
    try:
        with gateway_response(args, f"/v1/models/{quote(model)}", None, {}) as (response, _):
            read_body(response, ANSWER_BYTES_MAX)
    except AtollError as error:
        if _is_unknown(error):
            raise explain_missing(error, args, model) from None


def explain_missing(error: AtollError, args: argparse.Namespace, model: str) -> AtollError:
    """Return the error, which for an unknown model lists those that there are, and the ways to get another."""
    if not _is_unknown(error):
        return error
    names = []
    with suppress(AtollError):
        names = _list_models(args)
    mend = "\n".join(filter(None, (_list_commands(names), advise_on_library_name(model))))
    return NotFound(error.what, why=error.why.removesuffix("; GET /v1/models lists them"), mend=mend)


def _is_unknown(error: AtollError) -> bool:
    return isinstance(error, NotFound) and error.why.startswith(_UNKNOWN)


def _list_models(args: argparse.Namespace) -> list[str]:
    with gateway_response(args, "/v1/models", None, {}) as (response, _):
        return sorted(str(model["id"]) for model in json.loads(read_body(response, ANSWER_BYTES_MAX))["data"])


def _list_commands(names: list[str]) -> str:
    more = [f"`atoll model list` shows {len(names) - MODELS_SHOWN_MAX} more"] * (len(names) > MODELS_SHOWN_MAX)
    return "\n".join([*(f"`atoll chat {clean(name)}`" for name in names[:MODELS_SHOWN_MAX]), *more])

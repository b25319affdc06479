"""Loads and unloads models at this site (Triton's model repository extension).

Models come from the cluster's signed catalog, never with a load. A load or unload decides whether this site serves a
model; the control process stores that decision and carries it out. Of the model's configuration, a load may set only
``max_batch_size``, the largest batch that clients are told to send, until the next load or restart.

Source: triton-inference-server/server ``docs/protocol/extension_model_repository.md``.
"""

from collections.abc import Mapping
from typing import Any

import orjson

from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.shared_state import SiteState
from agent.logic.serving.json_size_limits import check_json_size

PUSH = "atoll model push"
BATCH_MAX = (1 << 31) - 1
"""Largest int32 of protobuf."""
_DEPENDENTS = "unload_dependents"


class FilesInLoad(UsageError):
    """A load contains model files, which this server does not accept."""


class Repository:
    """Checks loads and unloads that arrive over HTTP or gRPC, and has them carried out."""

    def __init__(self, state: SiteState, control: ControlChannel) -> None:
        self._state, self._control = state, control

    async def load(self, model: str, parameters: Mapping[str, Any], who: str, caller: SiteId | None = None) -> None:
        """Serve a model of the catalog here; return when it is ready.

        Args:
            model: the model's name.
            parameters: of Triton's parameters only ``config``, JSON with ``max_batch_size``.
            who: describes the caller, for the log.
            caller: the calling site; None for an application.

        Raises:
            Refused: the caller is a site, or the model's residency label excludes this site.
            NotFound: the model is not in the catalog.
            UsageError: the load contains files or other settings, or the model cannot be loaded.
            Busy, Unreachable: the model is not ready yet; the text gives its state.
        """
        check_may_control(caller)
        for name in parameters:
            if name.startswith("file:"):
                raise FilesInLoad(
                    f"failed to poll from model repository: a load takes no {name[:80]!r}",
                    why="models come from the cluster's signed catalog",
                    mend=f"publish it with {PUSH}, then load it by its name",
                )
            if name != "config":
                raise UsageError(f"a load has no parameter {name[:80]!r}")
        batch_max = _read_batch_max(model, parameters["config"]) if parameters else None
        await self._ask(model, who, is_load=True)
        if batch_max is None:
            self._state.batch_max.pop(model, None)
        else:
            self._state.batch_max[model] = batch_max

    async def unload(self, model: str, parameters: Mapping[str, Any], who: str, caller: SiteId | None = None) -> None:
        """Stop serving all versions of a model here; requests in progress are answered.

        Args:
            model: the model's name.
            parameters: ``unload_dependents``, a boolean without effect, as models here have no dependents.
            who: describes the caller, for the log.
            caller: the calling site; None for an application.

        Raises:
            AtollError: as ``load``.
        """
        check_may_control(caller)
        for name, value in parameters.items():
            if name != _DEPENDENTS:
                raise UsageError(f"an unload has no parameter {name[:80]!r}")
            if not isinstance(value, bool):
                raise UsageError(f"{_DEPENDENTS} is not true or false")
        await self._ask(model, who, is_load=False)

    async def _ask(self, model: str, who: str, *, is_load: bool) -> None:
        if not self._state.view.versions(model):
            raise NotFound(
                f"failed to {'load' if is_load else 'unload'} unknown model {model[:80]!r}",
                why="only what is in the cluster's catalog can be loaded or unloaded",
                mend=self._state.view.suggest_name(model) or f"publish it with {PUSH}",
            )
        await self._control.repository(model, who, is_load=is_load)


def _read_batch_max(model: str, config: Any) -> int | None:
    """Read ``max_batch_size`` from a load's config: a number or, as in protobuf's JSON, a string of digits."""
    what = f"failed to load {model[:80]!r}: its config is not"
    if isinstance(config, str):
        check_json_size(config.encode())
    try:
        content = orjson.loads(config)
    except (orjson.JSONDecodeError, TypeError) as error:
        raise UsageError(f"{what} JSON", why=str(error)) from None
    if not isinstance(content, dict) or set(content) - {"max_batch_size"}:
        raise UsageError(
            f"{what} an object with max_batch_size only",
            why="models and their other settings come from the cluster's signed catalog",
            mend=f"publish it with {PUSH}",
        )
    if not content:
        return None
    text = str(content["max_batch_size"])
    if not (text.isascii() and text.isdigit() and 0 < int(text[:10]) <= BATCH_MAX):
        raise UsageError(f"{what} valid", why=f"max_batch_size must be from 1 to {BATCH_MAX}")
    return int(text)


def check_may_control(caller: SiteId | None) -> None:
    """Raise ``Refused`` for other sites: what a site serves is decided at the site or by the catalog.

    Applications have been checked by their tokens.
    """
    if caller is not None:
        raise Refused(
            "a site may not load or unload models at another site",
            mend="use atoll model load or unload there, or change the deployment",
        )


def _read_json(body: bytes) -> Any:
    try:
        return orjson.loads(body or b"{}")
    except orjson.JSONDecodeError as error:
        raise UsageError("the request is not JSON", why=str(error)) from None


def read_ready_only(body: bytes) -> bool:
    """Return ``ready`` of an HTTP request for the index; an empty body means False.

    Raises:
        UsageError: the body is not a JSON object, or ``ready`` is not a boolean.
    """
    content = _read_json(body)
    is_ready_only = content.get("ready", False) if isinstance(content, dict) else None
    if not isinstance(is_ready_only, bool):
        raise UsageError("the request is not an object with ready: true or false")
    return is_ready_only


def read_parameters(body: bytes) -> dict[str, Any]:
    """Return the ``parameters`` of an HTTP request; an empty body has none.

    Raises:
        UsageError: the body is not a JSON object, or its ``parameters`` are not one.
    """
    content = _read_json(body)
    parameters = content.get("parameters", {}) if isinstance(content, dict) else None
    if not isinstance(parameters, dict):
        raise UsageError("the request or its parameters are not a JSON object")
    return parameters

"""Withholds the answer to tensors that were written for a version in which they meant something else.

This concerns only tensors in a request that names no version. The site remembers what they meant when it last answered
some, so it does not matter how another version has become the default. A push also marks such a version in the
catalog, for the sites that have seen no tensors yet. An admin's confirmation ends both.

The check follows the run: only then is it certain which version answers, and that the tensors fit it.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from agent.drivers.system.tensor_meaning_files import StoredTensorMeaning, locate_memory, read_memory, write_memory
from agent.foundation.errors import AtollError, Corruption, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.model_names import names_of
from agent.logic.serving.tensor_meaning import Fingerprint, TensorMeaning, read_meaning
from agent.wire.gateway_control_messages import KnownModel

FACTS_MAX: Final = 50_000
"""Facts that are remembered of a model, 2 MB. Beyond that, those of versions before the last are forgotten."""
_NUMBERS: Final = re.compile(rb'"datatype": ?"(?!BYTES)')

_log = logging.getLogger(__name__)


class TensorGuard:
    """Checks each version once, when it first answers tensors as the default."""

    def __init__(
        self, state: SiteState, folder: Path, read_signature: Callable[[RoutingRequest, str], Awaitable[Signature]]
    ) -> None:
        """``folder`` gets a file for each model that has names and is asked with tensors."""
        self._state = state
        self._folder = folder
        self._read_signature = read_signature
        self._files = asyncio.Lock()
        self._passed: dict[str, KnownModel] = {}
        """The version of each model of the catalog that has passed last."""

    def has_passed(self, request: InferenceRequest) -> bool:
        """Whether the request's version needs no further check."""
        model = request.routing.model
        return self._passed.get(model.name) is model or model.kind.takes_text

    def before_first(self, request: InferenceRequest, on_piece: OnPiece) -> OnPiece:
        """Return ``on_piece`` with a ``check`` of the first piece."""
        is_checked = False

        async def take(piece: InferenceResponse) -> None:
            nonlocal is_checked
            if not is_checked:
                await self.check(request, piece)
                is_checked = True
            await on_piece(piece)

        return take

    async def check(self, request: InferenceRequest, response: InferenceResponse) -> None:
        """Return if the caller may get the response.

        Raises:
            UsageError: the tensors have changed their meaning, and no admin has confirmed that.
            AtollError: they may have, and no site says what they mean now.
        """
        model = request.routing.model
        if self.has_passed(request) or response.status != OK:
            return
        path = locate_memory(self._folder, model.name)
        try:
            signature = await self._read_signature(request.routing, request.id)
        except AtollError:
            if model.changes_tensors or await asyncio.to_thread(path.exists):
                raise
            return  # the next request tries again
        meaning = read_meaning(signature)
        if meaning.facts:
            if names_of(signature) is None and not _NUMBERS.search(response.body[: response.json_bytes]):
                return  # only its classes have names, and the caller gets those
            async with self._files:
                await self._compare(model, meaning, path)
        self._passed[model.name] = model

    async def _compare(self, model: KnownModel, meaning: TensorMeaning, path: Path) -> None:
        versions = (model, *self._state.view.versions(model.name))
        confirmed_ms = max(version.tensors_confirmed_ms for version in versions)
        stored = await asyncio.to_thread(_recall, path)
        before = stored
        if confirmed_ms > stored.confirmed_ms or 0 < confirmed_ms == model.tensors_confirmed_ms:
            before = StoredTensorMeaning()
        change = meaning.find_change(before.facts)
        if before.is_damaged:
            change = "this site's record of what they meant is damaged"
        named = f"{model.name}:{model.version}"
        if change or model.changes_tensors:
            raise UsageError(
                f"the tensors of {named} do not mean what those of an earlier version did",
                why=change or "its columns, codes or classes have changed",
                mend=f"ask with the names of columns, or adapt the request and name version {model.version};"
                f" when all applications are adapted, an admin runs `atoll model confirm {named}`",
            )
        facts: Fingerprint = {**before.facts, **meaning.fingerprint()}
        if len(facts) > FACTS_MAX:
            facts = meaning.fingerprint()
        memory = StoredTensorMeaning(confirmed_ms, facts)
        if memory != stored:
            await asyncio.to_thread(_remember, path, memory)


def _recall(path: Path) -> StoredTensorMeaning:
    try:
        return read_memory(path) or StoredTensorMeaning()
    except Corruption:
        return StoredTensorMeaning(is_damaged=True)


def _remember(path: Path, memory: StoredTensorMeaning) -> None:
    try:
        write_memory(path, memory)
    except OSError as error:  # a full disk must not stop right answers
        _log.error("the meaning of a model's tensors is not recorded, so a change may go unnoticed here: %s", error)

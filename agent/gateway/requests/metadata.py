"""Answers metadata requests about the server and its models, for HTTP and gRPC."""

from collections.abc import AsyncIterator
from dataclasses import replace
from http import HTTPStatus
from itertools import islice
from typing import Any

import agent
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import NotFound
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.long_responses import in_turns
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import METADATA_TIMEOUT_S, Forwarding, VersionGone
from agent.gateway.requests.internal_attempts import MetadataLookup
from agent.gateway.requests.model_attempts import try_versions
from agent.logic.routing.decisions.replicas import is_ready
from agent.logic.routing.shown_reasons import show_reason
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK, error_message, error_of
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.wire.gateway_control_messages import KnownModel

EXTENSIONS = (
    "binary_tensor_data",
    "classification",
    "model_repository",
    "statistics",
    "model_configuration",
    "schedule_policy",
)
NAMED_MAX = 5
"""Sites that the repository index names for a model."""
KNOWN_MAX = 1024
"""Signatures that are kept; most have a few hundred bytes."""


class ServerMetadata:
    """Answers from this site's view, or by asking a site that serves the model."""

    def __init__(self, state: SiteState, forwarding: Forwarding) -> None:
        self._state = state
        self._forwarding = forwarding
        self._model_changes = 0
        self._known: dict[bytes, Signature] = {}
        """Signatures that were needed since the models changed last, by model."""

    def server(self) -> dict[str, Any]:
        """Return the protocol's server metadata."""
        return {"name": self._state.limits.server_name, "version": agent.__version__, "extensions": list(EXTENSIONS)}

    def is_ready(self, routing: RoutingRequest) -> bool:
        """Return whether any site can answer a request now, or would load the model for it."""
        return is_ready(self._state, routing, monotonic_s())

    async def repository(self, *, is_ready_only: bool) -> AsyncIterator[list[dict[str, str]]]:
        """List the models of the catalog and their state here, some at a time (model repository extension)."""
        async for some in in_turns(self._state.view.all_versions()):
            listed = map(self._listed, some)
            yield [entry for entry in listed if entry["state"] == "READY" or not is_ready_only]

    def _listed(self, known: KnownModel) -> dict[str, str]:
        local = self._state.local(known.key)
        reason = ""
        if local is not None and not local.is_ready:
            reason = show_reason(known, local.reason, may_read_site=True)
        if local is None or local.is_candidate:
            where = [site.name for site in islice(self._state.router.serving(known.key), NAMED_MAX)]
            elsewhere = f"served by {', '.join(where)}" if where else "served nowhere"
            if known.loads_in and not where:
                elsewhere = "loaded when a request comes"
            reason = "; ".join(part for part in (known.unloaded, elsewhere) if part)
        return {
            "name": known.name,
            "version": known.version,
            "state": "READY" if self.is_ready(RoutingRequest(known)) else "UNAVAILABLE",
            "reason": reason,
        }

    async def statistics(self, name: str | None, version: str | None) -> AsyncIterator[list[dict[str, Any]]]:
        """List the counters of requests that came through this site, some models at a time (statistics extension).

        Args:
            name: a model's name; None means all models.
            version: a version of the model; None means all versions.

        Raises:
            NotFound: there is no such model or version.
        """
        view, metrics = self._state.view, self._state.metrics
        if name is not None and not any(version in (None, model.version) for model in view.versions(name)):
            what = f"Request for unknown model {name!r}" + (f" version {version!r}" if version else "")
            raise NotFound(what, mend=view.suggest_name(name))
        async for some in in_turns(view.all_versions() if name is None else view.versions(name)):
            yield [
                {"name": model.name, "version": model.version, **metrics.statistics(model.name, model.version)}
                for model in some
                if version in (None, model.version)
            ]

    async def signature(self, routing: RoutingRequest, request_id: str, *, is_default: bool = False) -> Signature:
        """Return the model's inputs and outputs, and its other versions that any site can run now.

        ``is_default``: the caller has named no version.

        Raises:
            AtollError: no site that serves the model may or can answer.
        """
        # Only a loaded model tells its metadata, and many clients read that before their first request.
        may_wait = routing.model.follows_demand and routing.model.name not in self._state.view.stand_ins
        deadline = monotonic_s() + (self._state.limits.deadline_max_s if may_wait else METADATA_TIMEOUT_S)
        request = InferenceRequest(request_id, routing, None, b"", deadline, is_default=is_default)
        outcome = RequestOutcome()
        found = await try_versions(
            self._state, request, outcome, lambda asked, _: self._signature(asked.routing, request_id)
        )
        model = outcome.model or routing.model
        others = tuple(
            known.version
            for known in self._state.view.versions(model.name)
            if known.key != model.key and self.is_ready(replace(routing, model=known))
        )
        return replace(found, others=others, batch_max=self._state.batch_max.get(model.name))

    async def tensors(self, routing: RoutingRequest, request_id: str, deadline: float = NEVER) -> Signature:
        """Return the inputs and outputs of a request's model; another site's answer is cached until models change.

        Raises:
            AtollError: as for ``signature``.
        """
        key, changes = routing.model.key, self._state.model_changes
        if changes != self._model_changes:
            self._model_changes, self._known = changes, {}
        if (known := self._known.get(key)) is None:
            known = await self._signature(routing, request_id, deadline)
            if changes == self._model_changes and len(self._known) < KNOWN_MAX:
                self._known[key] = known
        return known

    def has_note(self, key: bytes, note: str) -> bool | None:
        """Whether a model's metadata mentions this note; None if another site would have to be asked."""
        local = self._state.local(key)
        if local is not None and local.metadata:
            return note in local.metadata
        if key in self._known and self._model_changes == self._state.model_changes:
            return note in dict(self._known[key].notes)
        return None

    async def _signature(self, routing: RoutingRequest, request_id: str, deadline: float = NEVER) -> Signature:
        local = self._state.local(routing.model.key)
        if local is not None and local.metadata:
            return signature_of_metadata(local.metadata)
        request = InferenceRequest(request_id, routing, None, b"", deadline)
        answer = await MetadataLookup(self._state, request, self._forwarding).run()
        if answer.status == HTTPStatus.NOT_FOUND:
            raise VersionGone(error_message(answer.body))
        if answer.status != OK:
            raise error_of(answer.status, error_message(answer.body))
        return signature_of_metadata(answer.body)

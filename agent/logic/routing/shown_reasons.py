"""Which of a site's reasons for not serving a model an application may read.

The reason of a failed load is free text from a worker or a model server, and may name the server's address or other
models. An unload names the application that has asked for it. Operators read both in full, in ``atoll model status``
and ``atoll route explain``.
"""

from typing import Final

from agent.foundation.read_only_dataclass import copy_with
from agent.logic.routing.site_eligibility import Eligibility, Removal, RoutingRequest
from agent.logic.routing.view import View
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.gateway_control_messages import BEING_FETCHED, BEING_LOADED, BEING_READ, WAITS_FOR_BASE, KnownModel

_STAGES: Final = ("", BEING_FETCHED, BEING_READ, BEING_LOADED, WAITS_FOR_BASE)


def show_reason(model: KnownModel, reason: str, *, may_read_site: bool) -> str:
    """Return ``LocalModel.reason`` for a client. Even one that may see all models gets no upstream's address."""
    if reason in _STAGES or (may_read_site and not model.kind.needs_upstream):
        return reason
    if model.kind.needs_upstream:
        return f"its upstream model server does not serve it now (atoll model status {model.name} says why)"
    return f"atoll model status {model.name} says why"


def is_unrestricted(request: RoutingRequest) -> bool:
    """Whether the request has come to this site without a token, so that its client may list all models anyway."""
    return request.origin.application == LOCAL


def hide_details(view: View, request: RoutingRequest, here: Eligibility) -> Eligibility:
    """Return the result of ``evaluate_local`` as the request's client may read it."""
    removed = here.removed
    may_read_site = is_unrestricted(request)
    local = view.local.get(request.model.key)
    if removed.ground == "unloaded" and not may_read_site:
        reason = removed.reason.replace(request.model.unloaded, "the model was unloaded")
    elif local is not None and local.reason:
        shown = show_reason(request.model, local.reason, may_read_site=may_read_site)
        reason = removed.reason.replace(local.reason, shown)
    else:
        return here
    return copy_with(here, removed=Removal(removed.ground, reason))

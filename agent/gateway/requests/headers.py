"""Reads what the gateway needs of an inference request: its headers, and the parameters ``priority`` and ``timeout``.

Priority and application decide the request's place in the queue (``serving.fair_queue``). The priority is in the header
``Atoll-Priority`` (in gRPC: metadata of that name) or in the parameter, as Triton's clients send it. The gateway does
not decode large JSON bodies, so it reads parameters only from a JSON part of at most ``PARSED_BYTES_MAX``. Requests
with binary tensors stay below that. With a larger JSON body, clients must use the header; the worker only checks that
the parameter is valid.

The application is the one that the token names. A client that needs no token may name itself, which proves
nothing (``serving.tenants``).
"""

import os
from collections.abc import Mapping

import orjson

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import UsageError
from agent.foundation.ids import SiteId
from agent.gateway.core.peer_calls import (
    DEADLINE_HEADER,
    DEPTH_HEADER,
    HOPS_HEADER,
    ID_HEADER,
    PRIORITY_HEADER,
    RESIDENCY_HEADER,
    TENANT_HEADER,
)
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.policy_residency_labels import (
    PolicyLabel,
    RequestOrigin,
    applicable_policies,
    application_labels,
    policy_labels,
    require_label,
)
from agent.logic.routing.site_eligibility import RoutingRequest, check_received, parse_residency, resolve
from agent.logic.serving.fair_queue import APPLICATION_CHARS_MAX, Priority, is_application_name, read_priority
from agent.logic.serving.request import header_length
from agent.logic.serving.tenants import ANONYMOUS, Requester, Tenants
from agent.logic.serving.token_authentication import LOCAL

APPLICATION_HEADER = "Atoll-Application"
PERSON_HEADER = "Atoll-Person"
PARSED_BYTES_MAX = 4096
"""Takes 20 us to decode, which happens only if the parameter's name occurs in it."""
IDEMPOTENCY_HEADER = "Idempotency-Key"
REPLAYED_HEADER = "Idempotency-Replayed"
IDEMPOTENCY_CHARS_MAX = 128
REQUEST_ID_CHARS_MAX = 64
ROUTINGS_MAX = 1024
"""Remembered combinations of model, application and labels. Clients choose the labels, in a header of up to 8 KiB."""
IDS_AT_ONCE = 256
"""Request ids that one system call makes."""

_ID_CHARS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-:")
_unused_ids: list[str] = []


def read_routing(
    state: SiteState,
    name: str,
    version: str | None,
    headers: Mapping[str, str],
    caller: SiteId | None,
    application: str = LOCAL,
    *,
    is_data: bool = False,
    account: str = "",
) -> RoutingRequest:
    """Find the model and the limits on where the request may be answered.

    Args:
        state: this site's view and limits.
        name: the model's name.
        version: the model's version; None means the default version.
        headers: headers of the request.
        caller: the site that forwarded the request; None for an application.
        application: the name that its token gives the application; ``LOCAL`` without a token.
        is_data: the request carries data for the model, so policies that require a label apply.
        account: for a forwarded request, the name that a token has proven at its first site.

    Raises:
        NotFound: unknown model or version.
        Refused: this site must not answer the forwarded request.
        UsageError: a header does not parse.
        Busy: the site is starting.
    """
    view = state.view
    hops = None if caller is None else headers.get(HOPS_HEADER)
    key = name, version, headers.get(RESIDENCY_HEADER), caller, hops, application, account, is_data
    routing = state.routings.get(key)
    if routing is None:
        routing = _find_routing(state, name, version, headers, caller, application, is_data=is_data, account=account)
        if len(state.routings) >= ROUTINGS_MAX:
            state.routings.clear()
        state.routings[key] = routing
    if caller is not None:
        check_received(view, routing, caller)
    elif name in view.on_trial and name not in view.stand_ins and version is None and is_data:
        return state.router.with_version_on_trial(routing, monotonic_s(), is_keyed=IDEMPOTENCY_HEADER in headers)
    elif view.stand_ins and version is None:
        return state.router.with_stand_in(routing, monotonic_s())
    return routing


def _find_routing(
    state: SiteState,
    name: str,
    version: str | None,
    headers: Mapping[str, str],
    caller: SiteId | None,
    application: str,
    *,
    is_data: bool,
    account: str,
) -> RoutingRequest:
    """The result is kept in ``SiteState.routings``, so every header that is read here must be part of its key."""
    view = state.view
    model = resolve(view, name, version)
    residency = parse_residency(headers.get(RESIDENCY_HEADER))
    if caller is None:
        hops, origin = 0, RequestOrigin(view.jurisdiction, application)
    else:
        hops = _number(headers, HOPS_HEADER, 1)
        remote = state.remote(caller) if hops == 1 else None
        origin = RequestOrigin("" if remote is None else remote.jurisdiction, account or None)
    bounds: tuple[PolicyLabel, ...] = ()
    if view.policies:
        policies = applicable_policies(view.policies, view.groups, name, origin, view.list_bases(name))
        if is_data:
            require_label(policies, residency)
        bounds = policy_labels(policies)
    if origin.application and origin.application in state.applications:
        bounds += application_labels(state.applications[origin.application])
    excluded = frozenset(() if caller is None else (caller,))
    return RoutingRequest(model, residency, hops, excluded, bounds, origin)


def read_request_id(headers: Mapping[str, str]) -> str:
    """Return the caller's id for the request if it is valid, otherwise a new one."""
    given = headers.get(ID_HEADER, "")
    if given and len(given) <= REQUEST_ID_CHARS_MAX and _ID_CHARS.issuperset(given):
        return given
    if not _unused_ids:
        _unused_ids.extend(os.urandom(8 * IDS_AT_ONCE).hex(" ", 8).split())
    return _unused_ids.pop()


def read_depth(headers: Mapping[str, str]) -> int:
    """Return the number of model-to-model calls that have led to a forwarded request.

    Raises:
        UsageError: the header is not a number.
    """
    return _number(headers, DEPTH_HEADER, 0)


def read_idempotency_key(headers: Mapping[str, str]) -> str | None:
    """Return the caller's idempotency key, plain or quoted (as the IETF draft has it); None without one.

    Raises:
        UsageError: the key is empty, too long or has other characters.
    """
    given = headers.get(IDEMPOTENCY_HEADER)
    if given is None:
        return None
    key = given[1:-1] if len(given) > 1 and given[0] == given[-1] == '"' else given
    if not (key and len(key) <= IDEMPOTENCY_CHARS_MAX and _ID_CHARS.issuperset(key)):
        raise UsageError(
            f"{IDEMPOTENCY_HEADER} is not valid",
            why=f"a key has 1 to {IDEMPOTENCY_CHARS_MAX} letters, digits, '.', '_', '-' or ':'",
            mend="send a new UUID with each request",
        )
    return key


def read_deadline(state: SiteState, headers: Mapping[str, str]) -> float:
    """Return the request's deadline in monotonic seconds, at most the site's ``deadline_max_s`` from now.

    Raises:
        UsageError: the header is not a number of milliseconds.
    """
    if DEADLINE_HEADER not in headers:
        return monotonic_s() + state.limits.deadline_max_s
    allowed_ms = round(state.limits.deadline_max_s * 1000)
    return monotonic_s() + min(_number(headers, DEADLINE_HEADER, allowed_ms), allowed_ms) / 1000


def text_until(state: SiteState, headers: Mapping[str, str], *, is_received: bool = False) -> float:
    """Return ``InferenceRequest.text_until``: pieces of text do not extend a deadline that an application has set.

    ``is_received``: another site has sent the request. It keeps to the application's deadline itself.
    """
    if DEADLINE_HEADER in headers and not is_received:
        return 0.0
    return monotonic_s() + state.limits.text_max_s


def _number(headers: Mapping[str, str], header: str, default: int) -> int:
    text = headers.get(header)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(1 << 53))):
        raise UsageError(f"{header} is not a number", why=f"given {text[:40]!r}")
    return int(text)


def priority_of(headers: Mapping[str, str], header: str | None, body: bytes) -> Priority:
    """Return the priority that a request asks for.

    Args:
        headers: HTTP headers or gRPC metadata.
        header: the value of ``Inference-Header-Content-Length``.
        body: the request's body.

    Raises:
        UsageError: the priority or the length is not valid.
    """
    if (given := headers.get(PRIORITY_HEADER)) is not None:
        return read_priority(given)
    parameter = _parameter(b'"priority"', header, body)
    return read_priority(parameter) if parameter else Priority.NORMAL


def limited_deadline(deadline: float, now_s: float, timeout_us: object) -> float:
    """Return the earlier of a deadline and the request's parameter ``timeout``, in monotonic seconds.

    An invalid timeout is ignored here, as the worker reports it.
    """
    is_given = isinstance(timeout_us, int) and not isinstance(timeout_us, bool) and timeout_us > 0
    return min(deadline, now_s + timeout_us / 1e6) if is_given else deadline  # type: ignore[operator]


def timeout_of(header: str | None, body: bytes) -> object:
    """Return the request's parameter ``timeout``; None if it has none or its JSON part is large."""
    return _parameter(b'"timeout"', header, body)


def _parameter(quoted_name: bytes, header: str | None, body: bytes) -> object:
    """Return a parameter from a small JSON part; None if there is none or the part is large."""
    json_bytes = len(body) if header is None else header_length(header, len(body)) or 0
    if json_bytes > PARSED_BYTES_MAX or body.find(quoted_name, 0, json_bytes) < 0:
        return None
    try:
        return orjson.loads(body[:json_bytes])["parameters"].get(quoted_name[1:-1].decode())
    except (orjson.JSONDecodeError, LookupError, TypeError, AttributeError):
        return None  # the worker reports what is wrong


def read_requester(
    tenants: Tenants, application: str, headers: Mapping[str, str], *, is_received: bool = False
) -> Requester:
    """Return whose request it is.

    Args:
        tenants: those of this site.
        application: the name that its token gives; ``LOCAL`` without a token; ``site NAME`` for a member.
        headers: HTTP headers or gRPC metadata.
        is_received: a member has sent it to the data port.

    Raises:
        UsageError: the client names itself, and the name is not valid.
    """
    if is_received:
        return tenants.identify_forwarded(application, headers.get(TENANT_HEADER))
    if application != LOCAL:
        return Requester(application, application, application)
    name = headers.get(APPLICATION_HEADER)
    if name is None:
        return ANONYMOUS
    if not is_application_name(name):
        raise UsageError(
            f"{APPLICATION_HEADER} is not a name",
            why=f"given {name[:40]!r}; it has letters, digits, '.', '_' and '-', {APPLICATION_CHARS_MAX} at most",
        )
    return tenants.identify_claim(name)

"""Lets tests state a gateway's whole view, and turns that into the change from the view before."""

from dataclasses import replace
from operator import attrgetter
from weakref import WeakKeyDictionary

from agent.gateway.core.shared_state import SiteState
from agent.wire.gateway_control_messages import ViewChange

_KEYS = {
    "local": attrgetter("key"),
    "known": attrgetter("key"),
    "sites": attrgetter("site"),
    "blobs": attrgetter("manifest"),
    "revoked": bytes,
    "policies": attrgetter("name"),
}
_SHOWN: WeakKeyDictionary[SiteState, ViewChange] = WeakKeyDictionary()


def replacing(before: ViewChange, after: ViewChange) -> ViewChange:
    """``after``, and the removal of what only ``before`` has."""
    gone = {
        f"{name}_gone": tuple({*map(key, getattr(before, name))} - {*map(key, getattr(after, name))})
        for name, key in _KEYS.items()
    }
    return replace(after, **gone)


def show(state: SiteState, whole: ViewChange) -> None:
    """Make ``whole`` the gateway's view."""
    state.apply(replacing(_SHOWN.get(state, whole), whole))
    _SHOWN[state] = whole

"""What a sample, figure, finding or log line derives from. ``agent.logic.training.origin_policy`` says who gets it."""

from typing import Annotated, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.messagepack_codec import AtMost
from agent.wire.residency_matching import MEMBERS_MAX

ORIGINS_MAX = 1024
"""Origins of one thing: more than the sources and data sets that a site can have."""


class Origin(Struct, order=True):
    """A data set, a source or a request, with its restrictions. What has several origins must satisfy them all."""

    kind: Literal["dataset", "source", "request"]
    name: str = ""
    """The name of the data set or source."""
    residency: Annotated[tuple[str, ...], AtMost(MEMBERS_MAX)] = ()
    """Jurisdictions and groups; empty: any."""
    has_floor: bool = False


RESTRICTIONS_MAX = 128
"""Different restrictions that a site keeps track of; applications choose their labels freely."""
UNKNOWN = Origin("request", has_floor=True)
"""Stands for origins that are too many or were lost. No other site gets its figures."""

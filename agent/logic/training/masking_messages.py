"""Requests of secure sums to the gate and the aggregation process, in the manner of ``trainer_messages``."""

from dataclasses import dataclass, field
from typing import Annotated

from agent.wire.catalog_documents import SUM_SITES_MAX, Job
from agent.wire.messagepack_codec import AtMost, Length, Range

Share = Annotated[float, Range(0.0, 1.0)]
"""A fraction of the weight of the whole cohort."""


@dataclass(frozen=True, slots=True)
class Mask:
    """The key stream of a seed, added or subtracted."""

    seed: Annotated[bytes, Length(32)] = field(repr=False)
    is_added: bool


Masks = Annotated[tuple[Mask, ...], AtMost(SUM_SITES_MAX**2)]


@dataclass(frozen=True, slots=True)
class MaskUpdate:
    """Mask an update in the gate; answered by ``Released``.

    Descriptors: the update, the round's parameters, and the files for its words and its wide numbers.
    """

    job: Job
    share: Share
    masks: Masks


@dataclass(frozen=True, slots=True)
class AddWords:
    """Write to the first descriptor the sum of the masked words in the others; answered by ``Included``."""


@dataclass(frozen=True, slots=True)
class UnmaskSum:
    """Write the survivors' mean as an update; answered by ``Included``.

    Descriptors: the sums of their words and of their wide numbers, the round's parameters, and the file for the mean.
    """

    job: Job
    share: Share
    """The survivors' combined share of the cohort's weight."""
    masks: Masks

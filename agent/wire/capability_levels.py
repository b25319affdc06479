"""What a site's release can do: one rising number, and the list of its meanings.

A site announces the highest ``Capability`` that it knows as the ``level`` of its record, and so claims all lower ones.
Releases before 0.5 announce no level. They set bits of ``Feature``, and read only those in the records of others.
"""

from enum import IntEnum, unique
from typing import Final

from agent.wire.membership_records import Feature, SiteRecord


@unique
class Capability(IntEnum):
    """Append a new one with the next number. A released number never changes, and never gets a second meaning."""

    BASE = 0
    """What every release can do."""

    # Release 0.2
    ONE_PORT = 1
    """Its mesh port also takes requests and blob transfers, reversed and relayed connections, and forwarded gossip."""
    DIGESTS = 2
    """The site reports load and digests in probes instead of its record.

    It also takes ``CatalogChange``, and compares members by hash tree.
    """
    JOBS = 3
    """It knows ``Job.sites_per_round``."""
    LONG_LISTS = 4
    """It reads documents that name as many sites as a cluster may have, and takes reviews that no admin has signed."""
    SETTINGS = 5
    """It takes settings from the catalog."""
    PRIVACY = 6
    """It reads a ``ProtectedJob``, and sends ``AllowFetch`` when it aggregates."""
    STATISTICS = 7
    """It answers ``StatisticsOfferRequest``."""
    QUESTIONS_OF_0_2 = 8

    # Release 0.3
    FINE_TREES = 9
    """It knows ``Trees.has_fine_bins`` and ``Trees.class_weights``."""
    STANDING_JOBS = 10
    """It reads a ``ContinuousJob``, and takes a job's model through the rollout of its deployment."""
    QUESTIONS_OF_0_3 = 11

    # Release 0.4
    STANDING_TREES = 12
    """It reads ``ContinuousTrees``."""
    SPARES_METERED = 13
    """It places replicas at metered sites last."""
    STANDBYS = 14
    """It copies the state of a committee of one, and follows committees that change their size."""
    CONTRACTS = 15
    """It exports, checks and serves a model with ``Job.contract``."""
    TRANSFORMERS = 16
    """It runs pipelines of transformers, or reports that it lacks the packages."""
    PERSONS = 17
    """It reads a ``PersonJob``."""
    QUESTIONS_OF_0_4 = 18

    # Release 0.5
    LEVELS = 19
    """It announces its level, and reads that of others."""
    MOVED_CLASSES = 20
    """It moves the weights of a ``start`` whose classes had another order, and answers ``job-readiness``."""
    TABLE_LIBRARIES = 21
    """It serves models of tables with their own library."""
    MEASURED_CONDITIONS = 22
    """It reports which conditions of a rollout it has measured, and answers ``accuracy-readiness``."""
    APPLICATIONS = 23
    """It enforces the entries of applications, and tells other sites whose request it forwards."""
    DEMAND = 24
    """It takes models by demand, and reads ``handover_key`` among the refusals of others."""
    PUBLISHERS = 25
    """It takes documents that a publisher's key has signed."""
    LOGINS = 26
    """It answers ``login-address``."""
    RECOVERY = 27
    """It keeps what other sites need after the loss of their disks, and takes part in erasures for the fleet."""

    # Release 0.6
    STREAMS_BLOBS = 28
    """It sends runs of a blob's chunks over a connection of their own, and takes larger and more files."""
    LIVE_REQUESTS = 29
    """It answers ``live-requests``."""
    SPLITS_JOBS = 30
    """It reads a ``SplitJob``, knows shared datasets, and weights updates by their work."""
    ENGINES = 31
    """It serves Hugging Face folders with an engine, and adapters."""


OWN_LEVEL: Final = int(max(Capability))

_BITS: Final = {
    Capability.ONE_PORT: Feature.ONE_PORT.value,
    Capability.DIGESTS: Feature.DIGESTS.value,
    Capability.JOBS: Feature.JOBS.value,
    Capability.LONG_LISTS: Feature.LONG_LISTS.value,
    Capability.SETTINGS: Feature.SETTINGS.value,
    Capability.PRIVACY: Feature.PRIVACY.value,
    Capability.STATISTICS: Feature.PRIVACY.value,
    Capability.QUESTIONS_OF_0_2: Feature.PRIVACY.value,
    Capability.FINE_TREES: Feature.FINE_TREES.value,
    Capability.STANDING_JOBS: Feature.STANDING_JOBS.value,
    Capability.QUESTIONS_OF_0_3: Feature.STANDING_JOBS.value,
    Capability.STANDING_TREES: Feature.STANDING_TREES.value,
    Capability.SPARES_METERED: Feature.STANDING_TREES.value,
    Capability.STANDBYS: Feature.STANDING_TREES.value,
    Capability.CONTRACTS: Feature.STANDING_TREES.value,
    Capability.TRANSFORMERS: Feature.STANDING_TREES.value,
    Capability.PERSONS: Feature.STANDING_TREES.value,
    Capability.QUESTIONS_OF_0_4: Feature.STANDING_TREES.value,
}
"""The bit by which a release without a level shows each capability. No later capability belongs here."""

BITS_FOR_OLDER_SITES: Final = sum(set(_BITS.values()))
"""Every record still has these bits, or releases before 0.5 would take its site for one of 0.1."""


def supports(record: SiteRecord, capability: Capability) -> bool:
    """Whether the release that the site runs has this capability."""
    if record.level >= capability:
        return True
    return bool(record.features & _BITS.get(capability, 0))

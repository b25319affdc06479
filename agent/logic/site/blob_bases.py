"""Tells the blob store which blobs may serve as bases for a new one, and to which members it may name them."""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from agent.foundation.ids import Digest, SiteId
from agent.logic.distribution.known_bases import Base
from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion
from agent.wire.residency_matching import is_within, stays_within

RELATED_MAX: Final = 256
"""Files of other versions: those of the last four, even if the model has as many files as it may."""


class SiteBases:
    """``agent.logic.distribution.known_bases.KnownBases`` of a running site."""

    def __init__(self, site: Site) -> None:
        """It only reads ``site``."""
        self._site = site

    def choose(self, digest: Digest, newest: Sequence[Digest]) -> list[Base]:
        """See ``KnownBases``. A blob without a label may go nowhere, and an update only to its readers."""
        blobs, groups = self._site.site_blobs, self._site.identities.groups
        versions = [*self._site.catalog.of_kind(ModelVersion), *(version for version, _ in blobs.versions.published())]
        graphs = {Digest(version.weights): version.manifest for version in versions if version.weights}
        names = {version.name for version in versions if digest in version.blobs}
        others = [version for version in versions if version.name in names]
        others.sort(key=lambda version: version.published_ms, reverse=True)
        held = (blob for version in others for blob in version.blobs if blob in blobs.held)
        related = dict.fromkeys(islice(held, RELATED_MAX))
        audience = blobs.labels.get(digest, ())
        return [
            Base(blob, graphs.get(blob), blob in related, stays_within(audience, blobs.labels[blob], groups))
            for blob in dict.fromkeys((*related, *newest))
            if blob != digest and blob in blobs.labels and blobs.labels.readers(blob) is None
        ]

    def may_hold(self, site: SiteId, base: Digest) -> bool:
        """See ``KnownBases``."""
        labels, identities = self._site.site_blobs.labels, self._site.identities
        identity = identities.get(site)
        if identity is None or not labels.allows(base, site):
            return False
        return is_within(identity.claims.jurisdiction, labels[base], identities.groups)

    def is_metered(self, site: SiteId) -> bool:
        """See ``KnownBases``."""
        member = self._site.swim.members().get(site)
        return self._site.swim.record.is_metered or (member is not None and member.record.is_metered)

"""Finds the certificates that sites of one name have had, from which a lost site gets its place and roles back."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from agent.foundation.errors import AtollError, UsageError
from agent.logic.identity.certificates import Identity, read_passport
from agent.logic.identity.claims import REPLACES_MAX
from agent.logic.identity.known_identities import KnownIdentities
from agent.wire.membership_records import CertificateChain
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import pack
from agent.wire.question_types import CertificateChains


class CertificatesByName:
    """Searches the members and the peer book. Expired, replaced and revoked certificates count too."""

    def __init__(self, identities: KnownIdentities, book: Sequence[Introduction], root: bytes) -> None:
        """``book``: the peer book at the start."""
        self._identities = identities
        self._book = book
        self._root = root
        self._expired: list[tuple[Identity, CertificateChain]] | None = None

    def find(self, name: str) -> list[tuple[Identity, CertificateChain]]:
        """Return the latest first."""
        expired = [pair for pair in self._read_expired() if self._identities.known(pair[0].site) is None]
        found = [pair for pair in (*self._identities.with_passports(), *expired) if pair[0].claims.name == name]
        return sorted(found, key=lambda pair: pair[0].not_before, reverse=True)[:REPLACES_MAX]

    def _read_expired(self) -> list[tuple[Identity, CertificateChain]]:
        if self._expired is None:
            self._expired = []
            known = {passport for _, passport in self._identities.with_passports()}
            for passport in {peer.passport for peer in self._book} - known:
                with suppress(AtollError):
                    self._expired.append((read_passport(passport, self._root), passport))
        return self._expired

    async def answer(self, arguments: Mapping[str, Any], _: str) -> CertificateChains:
        """Answer the question ``namesakes``."""
        if not isinstance(name := arguments.get("name"), str):
            raise UsageError("name: expected the name of a site")
        return CertificateChains(passports=[pack(passport).hex() for _, passport in self.find(name)])

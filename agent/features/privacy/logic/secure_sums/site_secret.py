"""What a site does with its secret in a secure sum: it derives masks, seals shares, and releases some of them."""

from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.features.privacy.logic.secure_sums.cohort import Cohort
from agent.features.privacy.logic.secure_sums.envelopes import SealedShares, SitesAtFault, check_of, seeds_to_open
from agent.features.privacy.logic.secure_sums.masks import Stream, key_stream
from agent.features.privacy.logic.secure_sums.shamir import SEED_BYTES, SHARE_BYTES, split
from agent.foundation.errors import Malformed
from agent.logic.training.masking_messages import Mask

SECRET_BYTES: Final = 32
_NONCE: Final = bytes(12)
"""A box's key seals one text only: it is bound to sender, receiver and cohort, and so are the shares."""


def public_key(secret: bytes) -> bytes:
    """Return the key that a site with this secret offers."""
    return _private_key(secret).public_key().public_bytes_raw()


def usable_keys(offered: Sequence[bytes | None]) -> tuple[bytes, ...]:
    """Return the keys of a cohort. In ``offered``, None stands for a key that could not be read.

    A key that is missing, of small order or offered twice is replaced by a key whose secret nobody knows. All sites do
    this in the same way, so the site that offered the key becomes a dropout and cannot stop the sum.
    """
    probe, keys = _private_key(bytes(SECRET_BYTES)), []
    for place, key in enumerate(offered):
        is_usable = key is not None and offered.count(key) == 1 and _exchanged(probe, key)
        keys.append(key if key and is_usable else _derived(b"", b"", f"no key at {place}"))
    return tuple(keys)


class SiteSecret:
    """One site in one cohort. Equal arguments give equal bytes, so every step may be repeated after a restart.

    The caller sees to it that the masks hide one set of numbers only, and that shares are released for one set of
    survivors only, which a threshold of the cohort has signed.
    """

    def __init__(self, secret: bytes, cohort: Cohort) -> None:
        """``secret``: ``SECRET_BYTES`` from the system's randomness.

        Raises:
            Malformed: the cohort lacks this site's key, has a key twice, or has a threshold that protects nothing.
            SitesAtFault: a key is unusable.
        """
        mine, sites = public_key(secret), len(cohort.keys)
        if mine not in cohort.keys or len(set(cohort.keys)) != sites:
            raise Malformed("the cohort of a secure aggregation lacks this site's key, or has a key twice")
        if not sites < 2 * cohort.threshold <= 2 * sites:
            raise Malformed(f"a secure aggregation of {sites} sites has the threshold {cohort.threshold}")
        self.cohort, self.place, self._digest = cohort, cohort.keys.index(mine), cohort.digest
        key = _private_key(secret)
        self._common = [
            secret if place == self.place else _exchanged(key, cohort.keys[place]) for place in cohort.places
        ]
        if faulty := [place for place, common in enumerate(self._common) if not common]:
            raise SitesAtFault("a key of a secure aggregation is unusable", faulty)

    def masks(self) -> list[Mask]:
        """Return the site's own mask, and for each other site a mask that cancels with that site's mask."""
        return [Mask(self._key(place, "mask"), place >= self.place) for place in self.cohort.places]

    def sealed_shares(self) -> SealedShares:
        """Return shares of the seeds of ``masks``."""
        cohort, seeds = self.cohort, [mask.seed for mask in self.masks()]
        stream = key_stream(self._key(self.place, "sharing"), Stream.SHARING)
        shares = [split(seed, len(seeds), cohort.threshold, lambda size: stream.update(bytes(size))) for seed in seeds]
        boxes = (
            self._box(self.place, holder).encrypt(_NONCE, b"".join(held), None)
            for holder, held in enumerate(zip(*shares, strict=True))
        )
        return SealedShares(b"".join(map(check_of, seeds)), tuple(boxes))

    def release(self, survivors: Sequence[int], boxes: Sequence[bytes]) -> bytes:
        """Return this site's shares of ``seeds_to_open``; ``boxes``: what each survivor has sealed for it.

        Raises:
            Malformed: the survivors are not a threshold of the cohort.
            SitesAtFault: their boxes do not open.
        """
        cohort, counted = self.cohort, set(survivors)
        is_whole = len(counted) == len(survivors) == len(boxes) >= cohort.threshold
        if not (is_whole and counted <= set(cohort.places)):
            raise Malformed(f"the survivors are not {cohort.threshold} sites of the cohort")
        held = {owner: self._opened(owner, box) for owner, box in zip(survivors, boxes, strict=True)}
        if faulty := [place for place in held if len(held[place]) != len(cohort.keys) * SHARE_BYTES]:
            raise SitesAtFault("the sealed shares of a secure aggregation do not open", faulty)
        return b"".join(
            held[owner][partner * SHARE_BYTES : (partner + 1) * SHARE_BYTES]
            for owner, partner in seeds_to_open(cohort, survivors)
        )

    def _opened(self, owner: int, box: bytes) -> bytes:
        try:
            return self._box(owner, self.place).decrypt(_NONCE, box, None)
        except InvalidTag:
            return b""

    def _box(self, sender: int, receiver: int) -> AESGCM:
        other = receiver if sender == self.place else sender
        return AESGCM(self._key(other, f"box from {sender}"))

    def _key(self, other: int, purpose: str) -> bytes:
        """Return a key that only this site and ``other`` know."""
        # The places are part of the derivation, because an X25519 key has several encodings. A dropout that offers
        # another encoding of a survivor's key must not get that survivor's seeds opened as its own.
        low, high = sorted((self.place, other))
        return _derived(self._common[other], self._digest, f"{purpose} {low} {high}")


def _private_key(secret: bytes) -> X25519PrivateKey:
    assert len(secret) == SECRET_BYTES
    return X25519PrivateKey.from_private_bytes(_derived(secret, b"", "atoll secure sum key"))


def _exchanged(key: X25519PrivateKey, other: bytes) -> bytes:
    """Return the result of the key exchange; empty for a point of small order, whose result everyone knows."""
    try:
        return key.exchange(X25519PublicKey.from_public_bytes(other))
    except ValueError:
        return b""


def _derived(material: bytes, salt: bytes, purpose: str) -> bytes:
    return HKDF(SHA256(), SEED_BYTES, salt, purpose.encode()).derive(material)

"""A publisher with its keys, for the tests of its rules."""

from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.logic.identity.certificates import key_id
from agent.logic.identity.publishers import new_publisher

TEAM, INVITATION, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([seed]) * 32) for seed in (11, 12, 13))


def public(key):
    return key.public_key().public_bytes_raw()


def author(key):
    return key_id(key.public_key())


def fraud(key=TEAM, **terms):
    return replace(new_publisher("fraud", public(key), ("fraud-*",)), **terms)

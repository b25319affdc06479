"""Proves to a site that an admin asks something of it now: challenge and response.

The site issues a random challenge. The admin signs it together with the site's name and id, the question and its
arguments, so the signature is valid only once and only at that site. The name is the one that the operator typed,
because the id comes from the site that relays the question, which could name another site. No clocks are compared,
because a site with a wrong clock must answer too. The signed text is plain, so that a browser can make it.
"""

from collections import OrderedDict
from collections.abc import Mapping

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import is_signed_with, key_id
from agent.wire.mesh_calls import AdminProof, SiteAsked

CHALLENGE_BYTES = 16
VALID_S = 60.0
OPEN_MAX = 256
"""Most open challenges of one member: enough to ask two hundred sites in turn."""


def signed_text(name: str, site: SiteId, question: str, challenge: bytes, arguments: bytes) -> bytes:
    """What the admin signs; ``arguments`` exactly as they are sent."""
    lines = ("atoll-question-1", name, site.hex(), question, challenge.hex(), "")
    return "\n".join(lines).encode() + arguments


def sign_question(
    key: Ed25519PrivateKey, name: str, site: SiteId, question: str, challenge: bytes, arguments: bytes
) -> AdminProof:
    """The proof for one question to the site that the operator calls ``name``, with a challenge of ``site``."""
    signature = key.sign(signed_text(name, site, question, challenge, arguments))
    return AdminProof(key_id(key.public_key()), challenge, signature)


class Challenges:
    """The challenges of one site that nobody has used yet."""

    def __init__(self, me: SiteId, name: str) -> None:
        """``name``: this site's name, as in its certificate."""
        self._me, self._name = me, name
        self._open: dict[SiteId, OrderedDict[bytes, float]] = {}

    def issue(self, asker: SiteId, challenge: bytes, now: float) -> None:
        """Accept ``challenge`` from ``asker``, once, until ``VALID_S`` from now."""
        mine = self._open.setdefault(asker, OrderedDict())
        mine[challenge] = now + VALID_S
        if len(mine) > OPEN_MAX:
            mine.popitem(last=False)

    def check(self, asker: SiteId, asked: SiteAsked, admins: Mapping[bytes, Ed25519PublicKey], now: float) -> str:
        """Accept the proof in ``asked``, and use up its challenge; returns the admin's short id.

        Raises:
            Refused: there is none, or it is not valid here and now.
        """
        proof = asked.proof
        if proof is None:
            raise Refused(
                f"only admins may ask for {asked.question}",
                why="the question was not signed",
                mend="name the admin key with --admin-key FILE",
            )
        key = admins.get(proof.author)
        if key is None:
            raise Refused(
                f"{short(proof.author)} is not an admin of this cluster",
                why="the trust log does not name that key, or it was removed",
                mend="sign with another, or have it admitted: atoll admin add PUBLIC",
            )
        mine = self._open.get(asker, OrderedDict())
        if mine.pop(proof.challenge, float("-inf")) < now:
            raise Refused("the signed question was used before, or is too old", mend="ask again")
        text = signed_text(self._name, self._me, asked.question, proof.challenge, asked.arguments)
        if not is_signed_with(key, proof.signature, text):
            raise Refused(
                f"the question is not signed by {short(proof.author)}",
                why="it was signed for another site or changed on its way",
                mend="ask again",
            )
        return short(proof.author)

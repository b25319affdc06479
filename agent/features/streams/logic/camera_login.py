"""Answers a camera's request for a login, over HTTP or RTSP. FFmpeg and urllib know only digests with MD5 or SHA-1.

Sources: RFC 7616 (Digest), RFC 7617 (Basic).
"""

import base64
import hashlib
import re
from collections.abc import Iterable
from typing import Final

from agent.features.streams.logic.source_spec import Fault, SourceError

UNKNOWN_LOGIN: Final = Fault(
    "login", "the camera asks for an unknown kind of login", "set it to digest with SHA-256 or MD5, or to basic"
)
_HASHES: Final = {"sha-512-256": "sha512_256", "sha-256": "sha256", "sha256": "sha256", "md5": "md5"}
_STRONGEST_FIRST: Final = (*_HASHES, "basic")
_WORD: Final = re.compile(r'([\w-]+)(\s*=\s*(?:"((?:\\.|[^"\\])*)"|([^\s,]*)))?')


class CameraLogin:
    """Keeps the camera's latest challenge, so that further requests need no second attempt."""

    def __init__(self, user: bytes, password: bytes, client_nonce: str) -> None:
        # Headers are Latin-1, which carries any bytes unchanged.
        self._user = user.decode("latin-1")
        self._password = password.decode("latin-1")
        self._client_nonce = client_nonce
        self._uses = 0
        self._challenge: dict[str, str] = {}
        self._refused: set[str] = set()
        self.offered: set[str] = set()
        """The digest algorithms and other schemes that the camera has named, in lower case."""

    def challenge(self, headers: Iterable[str]) -> bool:
        """Take the ``WWW-Authenticate`` headers of a refusal; return whether to repeat the request.

        Raises:
            SourceError: no offered kind of login is known.
        """
        challenges: list[dict[str, str]] = []
        for name, value, quoted, bare in _WORD.findall(",".join(headers)):
            if not value:
                challenges.append({"": name.lower()})
            elif challenges:
                challenges[-1][name.lower()] = re.sub(r"\\(.)", r"\1", quoted) or bare
        by_kind = {_kind(challenge): challenge for challenge in challenges}
        self.offered = set(by_kind)
        if not challenges or not (self._user or self._password):
            return False
        if not (known := [kind for kind in _STRONGEST_FIRST if kind in by_kind]):
            raise SourceError(UNKNOWN_LOGIN)
        kind = next((kind for kind in known if kind in _HASHES and kind not in self._refused), known[0])
        self._challenge = by_kind[kind]
        self._uses = 0
        return True

    def fall_back(self) -> bool:
        """Note that the camera has refused a fresh login; return whether it has offered a digest that is left to try.

        Some cameras offer SHA-256, but know the password only for MD5. Basic would show the password to the network.
        """
        self._refused.add(_kind(self._challenge))
        if (self.offered & _HASHES.keys()) - self._refused:
            return True
        self._refused.clear()
        return False

    def headers(self, method: str, target: str) -> dict[str, str]:
        """Return the header that logs a request in; none before the camera has asked."""
        if not (challenge := self._challenge):
            return {}
        if (kind := _kind(challenge)) == "basic":
            secret = base64.b64encode(f"{self._user}:{self._password}".encode("latin-1")).decode()
            return {"Authorization": f"Basic {secret}"}

        def digest(*parts: str) -> str:
            return hashlib.new(_HASHES[kind], ":".join(parts).encode("latin-1")).hexdigest()

        realm = challenge.get("realm", "")
        nonce = challenge.get("nonce", "")
        secret = digest(self._user, realm, self._password)
        if challenge.get("algorithm", "").lower().endswith("-sess"):
            secret = digest(secret, nonce, self._client_nonce)
        self._uses += 1
        counter = {"nc": f"{self._uses:08x}", "cnonce": self._client_nonce, "qop": "auth"} if "qop" in challenge else {}
        fields = {"username": self._user, "realm": realm, "nonce": nonce, "uri": target}
        fields["response"] = digest(secret, nonce, *counter.values(), digest(method, target))
        fields |= {key: challenge[key] for key in ("algorithm", "opaque") if key in challenge} | counter
        return {"Authorization": "Digest " + ", ".join(_field(*field) for field in fields.items())}


def _kind(challenge: dict[str, str]) -> str:
    scheme = challenge[""]
    return challenge.get("algorithm", "md5").lower().removesuffix("-sess") if scheme == "digest" else scheme


def _field(name: str, value: str) -> str:
    escaped = re.sub(r'["\\]', r"\\\g<0>", value)
    return f"{name}={value}" if name in ("algorithm", "nc", "qop") else f'{name}="{escaped}"'

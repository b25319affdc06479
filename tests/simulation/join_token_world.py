"""Simulates a join token and its issuer with power failures, thieves and guesses.

The issuer's part is ``agent.logic.identity.join_tokens.redeem`` and the order in which
``agent.daemon.trust.join_server`` uses it: judge, make the row durable, certify, answer. A power failure may come
before and after each of these; what was written and not synced is then lost. Judged from outside: a token admits one
key; five wrong proofs that were answered burn it; who was admitted is answered again after a lost answer.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from random import Random

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.claims import Claims
from agent.logic.identity.join_tokens import (
    WRONG_TRIES_MAX,
    JoinRequest,
    TokenRow,
    create_token,
    decode_token,
    make_request,
    redeem,
)

NOW = datetime(2026, 1, 1, tzinfo=UTC)
TTL_S = 600.0
REQUESTS = 14
"""Requests per seed: enough to use up a token and to retry."""
HONEST, THIEF, GUESSERS = 0, 1, range(2, 8)

Redeem = Callable[[TokenRow | None, JoinRequest, datetime], tuple[TokenRow | None, Claims | Refused]]


@dataclass(slots=True)
class Disk:
    """One database row: as written, and as stored after a power failure."""

    written: TokenRow
    synced: TokenRow


@dataclass(frozen=True, slots=True)
class IssuerUnderTest:
    """The tested functions of the issuer; tests replace them by mutants."""

    judge: Redeem = redeem
    is_synced: bool = True
    answers_first: bool = False
    """Whether the answer is sent before the row is stored (a fault)."""


@dataclass(slots=True)
class TokenStory:
    """Result of one seed, as seen from outside the issuer."""

    admitted: set[int] = field(default_factory=set)
    """Keys that got a certificate."""
    wrong_answered: int = 0
    """Number of wrong proofs that were refused."""
    asked_in_time: set[int] = field(default_factory=set)
    """Keys that asked before the last refusal; their row may be stored."""
    admitted_after_burn: bool = False
    was_refused_again: bool = False
    """An admitted site was refused later, before the token expired."""
    account: list[str] = field(default_factory=list)

    @property
    def broken(self) -> str:
        """The broken rule; empty if none."""
        if len(self.admitted) > 1:
            return "single use: one token admitted two keys"
        if self.admitted_after_burn:
            return f"burning: a key was admitted after {WRONG_TRIES_MAX} wrong proofs"
        if self.was_refused_again:
            return "repeat: an admitted key was refused when it asked again"
        return ""


@lru_cache(maxsize=1)
def _token() -> tuple[str, TokenRow]:
    def entropy(count: int) -> bytes:
        return hashlib.sha256(b"token %d" % count).digest()[:count]

    return create_token(
        cluster=bytes(32),
        issuer=SiteId(bytes(32)),
        name="new",
        region="here",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        seeds=(("10.0.0.1", 7411),),
        entropy=entropy,
        now=NOW,
        ttl_s=TTL_S,
    )


@lru_cache(maxsize=64)
def _request(who: int) -> JoinRequest:
    """HONEST and THIEF hold the token; the others guess its secret."""
    key = hashlib.sha256(b"key %d" % who).digest()
    token = decode_token(_token()[0])
    if who in GUESSERS:
        token = replace(token, secret=key[:16])
    return make_request(token, Ed25519PrivateKey.from_private_bytes(key), X25519PrivateKey.from_private_bytes(key))


def _handle(disk: Disk, who: int, at_s: float, parts: IssuerUnderTest) -> Iterator[str]:
    """Serve one request; the power may fail at each yield."""
    now = NOW + timedelta(seconds=at_s)
    changed, outcome = parts.judge(disk.written, _request(who), now)
    if isinstance(outcome, Claims):
        answer = "admitted"
    else:
        answer = "wrong proof" if "does not match" in str(outcome) else "refused"
    if parts.answers_first:
        yield answer
    yield ""
    if changed is not None and changed != disk.written:
        disk.written = changed
        yield ""
        if parts.is_synced:
            disk.synced = changed
        yield ""
    if not parts.answers_first:
        yield answer


def tell(seed: int, parts: IssuerUnderTest | None = None) -> TokenStory:
    """Run one seed: requests in random order, power failures at random moments, lost answers."""
    parts = IssuerUnderTest() if parts is None else parts
    rng = Random(seed)
    row = _token()[1]
    disk = Disk(row, row)
    story = TokenStory()
    at_s = 0.0
    for _ in range(REQUESTS):
        at_s += rng.uniform(0, 30)
        who = rng.choice((HONEST, HONEST, THIEF, *GUESSERS))
        if story.wrong_answered < WRONG_TRIES_MAX:
            story.asked_in_time.add(who)
        fails_at = rng.randrange(4) if rng.random() < 1 / 2 else -1
        for moment, said in enumerate(_handle(disk, who, at_s, parts)):
            if said:
                _hear(story, who, said, at_s)
            if moment == fails_at:
                disk.written = disk.synced
                story.account.append(f"{at_s:7.1f}  the power fails")
                break
    return story


def _hear(story: TokenStory, who: int, said: str, at_s: float) -> None:
    """Record a sent answer."""
    name = "the thief" if who == THIEF else f"guesser {who}" if who in GUESSERS else "the new site"
    story.account.append(f"{at_s:7.1f}  {name}: {said}")
    if said == "admitted":
        story.admitted_after_burn |= who not in story.asked_in_time
        story.admitted.add(who)
    elif said == "wrong proof":
        story.wrong_answered += 1
    elif who in story.admitted and at_s < TTL_S:
        story.was_refused_again = True

"""Measures the gain of routing a conversation to the site that has cached it; built on ``routing_world``.

Half of the conversations begin at one tenth of the sites, which forward some of them. Each turn's prompt contains all
earlier turns. A site that has the last turn in its memory reads only what is new.
"""

from argparse import ArgumentParser, Namespace
from dataclasses import dataclass, replace
from statistics import fmean

from agent.foundation.ids import SiteId
from agent.logic.routing.score import predict
from agent.logic.routing.site_eligibility import ALLOWED, Eligibility
from agent.logic.routing.site_selection import is_text_better_away
from agent.logic.routing.text_length import TextLength
from agent.logic.serving.token_cost import TokenTimes
from agent.simulation.routing_world import HOT_SHARE, KEY, REQUEST, Request, RoutingScenario, RoutingWorld
from agent.wire.membership_records import Served

PROMPT_TOKEN_US, ANSWER_TOKEN_US = 3600, 16_000
"""Times of a model with 135 million parameters on one core."""
TIMES = TokenTimes(PROMPT_TOKEN_US, ANSWER_TOKEN_US)
QUESTION, ANSWER, TURNS = 100, 60, 10
"""Tokens of each turn, and turns of a conversation."""
TURN_S = TIMES.run_us(QUESTION, ANSWER) / 1e6
KEPT_TOKENS = 20_000
"""Tokens of conversations that a site has in its memory."""
OPEN = 5
"""Conversations that go on at each site at once."""


@dataclass(slots=True, eq=False)
class _Conversation:
    home: int
    turn: int = 0
    site: SiteId | None = None
    """Where the last turn was answered."""


class ConversationWorld(RoutingWorld):
    """Each request is the next turn of a conversation."""

    served = Served(KEY, TIMES.run_us(), False, PROMPT_TOKEN_US, ANSWER_TOKEN_US)

    def __init__(self, plan: RoutingScenario, *, is_remembered: bool) -> None:
        """``is_remembered``: senders know which site has answered a conversation."""
        super().__init__(plan, is_oracle=False)
        self._is_remembered = is_remembered
        self._kept: list[dict[_Conversation, int]] = [{} for _ in range(plan.sites)]
        """Tokens of the conversations in each site's memory; the one used last is at the end."""

    def run(self) -> list[float]:
        """Completion times of all turns, seconds, sorted."""
        plan, rng, now_s = self._plan, self._rng, 0.0
        hot = max(plan.sites // 10, 1)
        going = [[_Conversation(home) for _ in range(OPEN)] for home in range(plan.sites)]
        for _ in range(plan.requests):
            now_s += rng.expovariate(plan.utilisation * plan.sites / TURN_S)
            home = rng.randrange(hot) if rng.random() < HOT_SHARE else rng.randrange(plan.sites)
            self._advance(now_s)
            self._poll(now_s)
            place = rng.randrange(OPEN)
            one = going[home][place]
            self._send(self._turn(one, now_s))
            if one.turn == TURNS:
                going[home][place] = _Conversation(home)
        self._advance(float("inf"))
        return sorted(self._done_s)

    def _turn(self, one: _Conversation, now_s: float) -> Request:
        former = one.turn * (QUESTION + ANSWER)
        known = {one.site: former} if one.site is not None and self._is_remembered else {}
        text = TextLength(former + QUESTION, ANSWER, known)
        site = self._choose_for_text(now_s, one.home, text)
        kept = self._kept[site]
        run_us = TIMES.run_us(text.prompt - kept.pop(one, 0), ANSWER)
        kept[one] = text.prompt + ANSWER
        while sum(kept.values()) > KEPT_TOKENS:
            del kept[next(iter(kept))]
        one.turn, one.site = one.turn + 1, self._names[site]
        return Request(one.home, now_s, run_us / 1e6, site)

    def _choose_for_text(self, now_s: float, home: int, text: TextLength) -> int:
        here = Eligibility(
            self._names[home], "", is_local=True, jurisdiction="", removed=ALLOWED, remote=None, service_us=0
        )
        here = replace(here.with_text(text, self.served), wait_us=round(self._wait_s(home, now_s) * 1e6))
        request = replace(REQUEST.routing, text=text)
        router = self._sites[home].router
        found = router.candidates(request, self._under_way[home], now_s)
        if not is_text_better_away((here, predict(here, local_wait_ms=0.0, in_flight=0)), found[0]):
            return home
        router.forwarding(request, (eligibility for eligibility, _ in found), now_s)
        return self._number[found[0][0].site]

    def _poll(self, now_s: float) -> None:
        for router in (site.router for site in self._sites):
            for site, model in router.polls.due(now_s):
                wait_ms = self._wait_s(self._number[site], now_s) * 1000
                router.latency.wait_reported(site, KEY, wait_ms, now_s)
                router.polls.ended(site, model, now_s)

    def _learn(self, now_s: float, request: Request) -> None:
        """Learn only the reported wait: the time that a text takes says little about the site."""
        latency = self._sites[request.home].router.latency
        latency.wait_reported(self._names[request.site], KEY, request.wait_s * 1000, now_s)


def mean_s(plan: RoutingScenario, *, is_remembered: bool) -> float:
    """Return the mean completion time of a turn, seconds."""
    return fmean(ConversationWorld(plan, is_remembered=is_remembered).run())


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of ``python -m agent.simulation conversations``."""
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sites", type=int, default=40)
    parser.add_argument("--requests", type=int, default=4000)


def run(args: Namespace) -> int:
    """Print the mean times with and without routing by conversation."""
    plan = RoutingScenario(args.seed, args.sites, args.requests, utilisation=0.3)
    with_it, without = (mean_s(plan, is_remembered=which) for which in (True, False))
    print(f"a turn takes {with_it:.2f} s if conversations return, otherwise {without:.2f} s")
    return 0

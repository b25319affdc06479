"""Gives a request to the nearest site, and to the next if that fails and the request may be repeated."""

import json
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from http import HTTPStatus
from http.client import HTTPResponse
from threading import Lock
from typing import Final, TypeVar
from urllib.parse import quote

from agent.client.nearest.exchange import Exchange, Request, read_small
from agent.client.nearest.idle_connections import IdleConnections
from agent.client.nearest.model_sites import KnownSites, ModelSites
from agent.client.nearest.trusted_hosts import TrustedHosts
from agent.foundation.errors import AtollError, Busy, NotFound, OutcomeUnknown, Unreachable

RESIDENCY_HEADER: Final = "Atoll-Residency"
ID_HEADER: Final = "Atoll-Request-Id"
KEY_HEADER: Final = "Idempotency-Key"
ATTEMPTS: Final = 3
"""Sites that a request tries before a new search, and again after it. More would add to an overload."""
RANKINGS_MAX: Final = 64
"""Pairs of model and residency whose sites are remembered; another one costs a search."""
REMEMBERED_MAX: Final = 100_000
"""Ids, and idempotency keys, whose sites are remembered, in about 15 MB each. A site remembers a tenth as many keys."""
_TRY_ELSEWHERE: Final = (
    HTTPStatus.UNAUTHORIZED,  # a site that was cut off may not know a new token or model yet
    HTTPStatus.NOT_FOUND,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
)

T = TypeVar("T")


def is_fault_of_site(exchange: Exchange) -> bool:
    """Whether another site may do better. A request that has crashed a worker might crash that site's too."""
    return exchange.status in (0, HTTPStatus.OK, *_TRY_ELSEWHERE) and not exchange.has_crashed_worker


class Failover:
    """The sites of one client. Safe for several threads."""

    def __init__(self, hosts: TrustedHosts, token: str | None, timeout_s: float) -> None:
        self._hosts = hosts
        self._timeout_s = timeout_s
        self._authorization = {"Authorization": f"Bearer {quote(token.strip())}"} if token else {}
        self._tls = ssl.create_default_context()
        self._known = KnownSites()
        self._idle = IdleConnections()
        self._sites_for = lru_cache(RANKINGS_MAX)(self._make_sites)
        self._lock = Lock()
        self._site_of_id: dict[str, str] = {}
        self._site_of_key: dict[str, str] = {}
        self._last_found = ""
        """The site that has had the last request of another client, and so probably has the next."""

    def send(self, model: str, request: Request, read: Callable[[HTTPResponse], T]) -> T:
        """Return what ``read`` makes of the first answer.

        Raises:
            OutcomeUnknown: the request has an idempotency key, and its site has not answered.
            AtollError: no site has answered; ``Busy`` if one may do so later.
        """
        with self._lock:
            sites = self._sites_for(model, request.headers.get(RESIDENCY_HEADER, ""))
        key = request.headers.get(KEY_HEADER)
        errors: list[AtollError] = []
        for url, has_others in _take_turns(sites):
            site = url if key is None else self._site_of_key.get(key, url)
            exchange = Exchange(site, self._tls, partial(self._bind_key, key, site), self._idle)
            try:
                answer = self._run(exchange, request, read, is_watched=has_others and key is None)
            except AtollError as error:
                if is_fault_of_site(exchange) or exchange.status == HTTPStatus.INTERNAL_SERVER_ERROR:
                    sites.note_failure(site)
                if key in self._site_of_key and isinstance(error, Unreachable):
                    raise _may_have_run(error) from error
                if key in self._site_of_key or exchange.is_stream or not is_fault_of_site(exchange):
                    raise
                errors.append(error)
                continue
            if ID_HEADER in request.headers:
                with self._lock:
                    _remember(self._site_of_id, _name_request(model, request.headers[ID_HEADER]), site)
            return answer
        raise next((error for error in errors if isinstance(error, Busy)), errors[0])

    def ranked(self, model: str, residency: str) -> list[str]:
        """Return the URLs in the order in which ``send`` would try them."""
        with self._lock:
            sites = self._sites_for(model, residency)
        return sites.ranked()

    def send_feedback(self, model: str, request_id: str, request: Request, read: Callable[[HTTPResponse], T]) -> T:
        """Send a label to the site that has kept its request. If this client has not made that, begin at ``url``.

        Raises:
            NotFound: no site has the request.
            AtollError: a site that may have it has not answered, or the label is refused.
        """
        known = self._site_of_id.get(_name_request(model, request_id))
        exchange = Exchange(known or self._hosts.seeds[0], self._tls, idle=self._idle)
        try:
            return self._run(exchange, request, read, is_watched=False)
        except AtollError as error:
            if known or not is_fault_of_site(exchange):
                raise
            site = self._find_request(model, request_id, request, error)
        return self._run(Exchange(site, self._tls, idle=self._idle), request, read, is_watched=False)

    def _find_request(self, model: str, request_id: str, feedback: Request, error_at_url: AtollError) -> str:
        """Ask the other sites with the id alone: the request may have had a residency that excludes them."""
        check = replace(feedback, body=json.dumps({"id": request_id, "is_check": True}).encode())
        try:
            others = [url for url in self.ranked(model, "") if url != self._hosts.seeds[0]]
        except AtollError:
            raise error_at_url from None
        errors = [error_at_url]
        for url in sorted(others, key=lambda url: url != self._last_found):
            exchange = Exchange(url, self._tls, idle=self._idle)
            try:
                self._run(exchange, check, read_small, is_watched=True)
            except AtollError as error:
                if is_fault_of_site(exchange):
                    errors.append(error)
            else:
                self._last_found = url
                return url
        raise next((error for error in errors if not isinstance(error, NotFound)), error_at_url)

    def _run(self, exchange: Exchange, request: Request, read: Callable[[HTTPResponse], T], *, is_watched: bool) -> T:
        authorized = replace(request, headers={**request.headers, **self._authorization})
        return exchange.run(authorized, read, self._timeout_s, is_watched=is_watched)

    def _bind_key(self, key: str | None, site: str) -> None:
        """Sites do not share idempotency keys, so only one site may ever get a key."""
        if key is None:
            return
        with self._lock:
            if self._site_of_key.get(key, site) != site:
                raise Busy("another thread has just sent this idempotency key to another site", mend="try again")
            _remember(self._site_of_key, key, site)

    def _make_sites(self, model: str, residency: str) -> ModelSites:
        headers = self._authorization | ({RESIDENCY_HEADER: residency} if residency else {})
        return ModelSites(self._hosts, self._known, self._tls, model, headers)


def _take_turns(sites: ModelSites) -> Iterator[tuple[str, bool]]:
    """Yield the sites to try, each with whether another could take over."""
    ranked = sites.ranked()
    tried = ranked[:ATTEMPTS]
    for url in tried:
        yield url, url != ranked[-1]
    with suppress(AtollError):  # the errors of the request say more
        sites.refresh()
        untried = [url for url in sites.ranked() if url not in tried][:ATTEMPTS]
        for url in untried:
            yield url, url != untried[-1]


def _may_have_run(error: Unreachable) -> OutcomeUnknown:
    return OutcomeUnknown(
        "the request may have run",
        why=f"{error.what}: {error.why}",
        mend="repeat it with the same idempotency_key to ask that site again, or with a new one to run it anew",
    )


def _name_request(model: str, request_id: str) -> str:
    return f"{model.partition(':')[0]} {request_id}"


def _remember(sites: dict[str, str], name: str, site: str) -> None:
    sites[name] = site
    if len(sites) > REMEMBERED_MAX:
        del sites[next(iter(sites))]

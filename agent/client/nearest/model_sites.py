"""Keeps the ranking of the sites for one model and residency current, while requests use it."""

import json
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from threading import Lock, Thread
from typing import Any, Final

from agent.cli.models.infer import model_path
from agent.client.nearest.exchange import CONNECT_S, Exchange, Request, read_small
from agent.client.nearest.search import CONTACTS_MAX, Availability, Probe, Ranking, search
from agent.client.nearest.trusted_hosts import TrustedHosts
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound, Refused, RemoteFault

FRESH_S: Final = 30.0
"""A request starts a new search beside itself after this time, in which a car drives a kilometre."""
USABLE_S: Final = 300.0
"""After this time it waits for the search: the machine may be anywhere, and the rules may have changed."""
AFTER_FAILURE_S: Final = 2.0
"""Least time between the searches that failures cause."""
STRAGGLERS_S: Final = 0.25
"""Wait for further sites after the first good one. They are not the nearest, and may be dead."""
LISTED_MAX: Final = 32
"""Addresses that are taken from one list, each of which needs a thread. Sites list half as many."""


class KnownSites:
    """The best sites of a client's latest searches, so that a search for another model does not depend on ``url``."""

    def __init__(self) -> None:
        self.urls: tuple[str, ...] = ()

    def note(self, ranking: Ranking) -> None:
        """Of two threads that do this at once, either may win."""
        self.urls = tuple(dict.fromkeys((*ranking.sites, *ranking.contacts, *self.urls)))[:CONTACTS_MAX]


class ModelSites:
    """The sites for one model. Safe for several threads. An idle client sends nothing."""

    def __init__(
        self, hosts: TrustedHosts, known: KnownSites, tls: ssl.SSLContext, model: str, headers: Mapping[str, str]
    ) -> None:
        """``model`` is quoted for a URL, and ``headers`` has the token and the residency."""
        self._hosts = hosts
        self._known = known
        self._tls = tls
        self._model = model
        self._headers = headers
        self._ranking = Ranking()
        self._searched_at = -inf
        """Unix time, because the monotonic clock stands still while a device sleeps."""
        self._failed_at: dict[str, float] = {}
        """The sites of the ranking that have failed a request."""
        self._searching = Lock()
        self._changing = Lock()

    def ranked(self) -> list[str]:
        """Return the URLs in the order in which to try them.

        Raises:
            AtollError: no site is known that the application may use.
        """
        if self._is_older(USABLE_S) or not self._ranking.sites:
            self.refresh()
        with self._changing:
            has_failed = any(failed_at >= self._searched_at for failed_at in self._failed_at.values())
            # A site may pass its check and still fail requests, so a search alone does not bring it back.
            avoided = {url for url, failed_at in self._failed_at.items() if abs(wall_s() - failed_at) < FRESH_S}
            sites = sorted(self._ranking.sites, key=avoided.__contains__)
        if self._is_older(AFTER_FAILURE_S if has_failed else FRESH_S) and not self._searching.locked():
            Thread(target=self._refresh_quietly, daemon=True).start()
        if not sites:
            raise Refused(
                "there is no site that this client may use",
                why="no running site has a public_url that the residency, the token and nearest_of all allow",
                mend="GET /v2/addresses lists the sites; without nearest_of, requests enter at url wherever it is",
            )
        return sites

    def note_failure(self, url: str) -> None:
        """Try this site last for a while, and measure again soon."""
        with self._changing:
            self._failed_at = {site: at for site, at in self._failed_at.items() if site in self._ranking.sites}
            self._failed_at[url] = wall_s()

    def refresh(self) -> None:
        """Search again, unless that has just been done. Without a list, the former sites stay.

        Raises:
            AtollError: the sites refuse the application, or none has ever answered.
        """
        with self._searching:
            if not self._is_older(AFTER_FAILURE_S):
                return
            former = Ranking(self._ranking.sites, self._ranking.contacts + self._known.urls)
            try:
                self._ranking = search(self._hosts.seeds, former, self._probe_all, self._list_sites)
                self._known.note(self._ranking)
            except (RemoteFault, Busy):
                if not self._ranking.sites:
                    raise
            except AtollError:
                self._ranking = Ranking(contacts=self._ranking.sites or self._ranking.contacts)
                raise
            self._searched_at = wall_s()

    def _refresh_quietly(self) -> None:
        with suppress(AtollError):  # the next request searches itself, and gets the error
            self.refresh()

    def _is_older(self, age_s: float) -> bool:
        return abs(wall_s() - self._searched_at) >= age_s

    def _probe_all(self, urls: Sequence[str]) -> dict[str, Probe]:
        results = SimpleQueue[tuple[str, Probe]]()
        for url in urls:
            Thread(target=lambda url: results.put((url, self._probe(url))), args=(url,), daemon=True).start()
        probes = dict.fromkeys(urls, Probe(Availability.SILENT))
        until = monotonic_s() + CONNECT_S
        with suppress(Empty):
            for _ in urls:
                url, probe = results.get(timeout=max(until - monotonic_s(), 0.0))
                probes[url] = probe
                if probe.availability is Availability.MODEL:
                    until = min(until, monotonic_s() + STRAGGLERS_S)
        return probes

    def _probe(self, url: str) -> Probe:
        """Always on a new connection: a kept one would favor the site that is in use."""
        begun_at = monotonic_s()
        try:
            answer = self._get(url, model_path(self._model, "available"))
        except RemoteFault:
            return Probe(Availability.SILENT)
        except AtollError:
            return Probe(Availability.NONE, monotonic_s() - begun_at)
        is_fallback = str(answer.get("answered_by")).partition(":")[0] != answer.get("name")
        return Probe(Availability.FALLBACK if is_fallback else Availability.MODEL, monotonic_s() - begun_at)

    def _list_sites(self, source: str) -> list[str]:
        is_seed = source in self._hosts.seeds
        try:
            answer = self._get(source, f"/v2/addresses?model={self._model}")
            urls = [str(address["url"]) for address in answer["addresses"][:LISTED_MAX]]
        except NotFound as error:
            if is_seed and "/v2/addresses" in error.why:  # a site of an earlier release
                self._hosts.warn_if_none_matches(source, ())
                return [source]
            raise
        except (KeyError, TypeError):
            raise _not_a_site(source) from None
        trusted = [url for url in urls if self._hosts.allows(url)]
        self._hosts.warn_if_none_matches(source, urls)
        if is_seed and answer.get("may_use_this_site"):  # it may have no public URL, or another one
            trusted.append(source)
        return [*dict.fromkeys(trusted)]

    def _get(self, url: str, path: str) -> dict[str, Any]:
        body = Exchange(url, self._tls).run(Request(path, self._headers), read_small, CONNECT_S)
        with suppress(ValueError, RecursionError):
            if isinstance(answer := json.loads(body), dict):
                return answer
        raise _not_a_site(url)


def _not_a_site(url: str) -> Malformed:
    return Malformed(
        f"{url} does not respond like a site", mend="check the URL, and whether this network needs a login"
    )

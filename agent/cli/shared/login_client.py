"""The admin API of a cluster from a machine that is no site: stays with one site, and takes the next if that fails."""

import http.client
import os
import ssl
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import BinaryIO, NamedTuple, TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.client import AdminClient
from agent.cli.shared.last_login_site import find_first_site, remember_site
from agent.cli.shared.login_connection import STEP_S, LoginReply, connect, describe, explain_failure
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import current_reporter, note
from agent.cli.shared.resumable_upload import refresh_upload, upload_in_pieces
from agent.cli.shared.watched_connection import WatchedConnection
from agent.foundation.errors import AtollError, Busy, OutcomeUnknown, OutsideResidency, Unreachable
from agent.logic.identity.invitations import Invitation, LoginSite
from agent.logic.identity.login_handshake import Purpose
from agent.wire.answers.blobs import StoredBlob
from agent.wire.answers.jobs import JobList
from agent.wire.limits import LOGIN_REQUESTS_MAX

T = TypeVar("T")

AT_ONCE_MAX = LOGIN_REQUESTS_MAX
"""Connections that are in use, or kept for the next request. Further threads wait for their turn."""
IDLE_S = 20.0
"""Less than the site keeps one."""
CHECKED_AFTER_S = 1.0
"""A connection that has been idle for longer is tested first: this machine may have changed its network meanwhile."""
MISSED_S = 30.0
"""For so long, a site that has not answered is tried last."""
KEYS_MAX = 10_000
"""Idempotency keys whose site is remembered; a site itself remembers as many."""
REFRESH_S = 600.0
"""A site deletes a file after an hour unless a document names it, so earlier files are renewed during a long upload."""
SHOWN_FROM_BYTES = 1 << 20
"""A smaller upload is over before anybody wonders."""
_ONLY_READ = (
    "/1/publishing/",
    "/1/jobs/draft",
    "/1/jobs/survey",
    "/1/dataset-",
    "/1/contracts",
    "/1/uploads/",
    "/1/upload-room",
    "/1/moves/plan",
    "/1/reviews",
)
"""POST requests that may be sent twice."""
_RUN_MODEL = ("/ask", "/infer", "/v1/chat/completions", "/v1/embeddings", "/v1/rerank")
"""Without an idempotency key, these may run at several sites, as they may behind any gateway."""


class _LastSeen(NamedTuple):
    """What was last seen of a site."""

    at: float
    miss: Unreachable | None = None


class _SiteChanged(BaseException):
    """Ends the work of ``at_one_site``. It is no ``Exception``, so that nothing on the way takes it for a failure."""


class LoginClient(AdminClient):
    """Safe to use from several threads, and in a forked process."""

    is_login = True

    def __init__(self, invitation: Invitation, key: Ed25519PrivateKey) -> None:
        self._invitation, self._key = invitation, key
        self.site = find_first_site(invitation)
        """The site that has answered last."""
        self._unannounced = None if self.site == invitation.sites[0] else self.site
        self._idle: list[tuple[WatchedConnection, float]] = []
        self._sites_of_keys: OrderedDict[str, LoginSite] = OrderedDict()
        self._signs: dict[LoginSite, _LastSeen] = {}
        self._work = _Work()
        self._welcome: LoginReply | None = None
        self.begin_in_process()
        _CLIENTS.add(self)
        weakref.finalize(self, _close_all, self._idle)

    def begin_in_process(self) -> None:
        """A forked process would read its parent's answers, and wait for locks of threads that it does not have."""
        _close_all(self._idle)  # this sends nothing, so the parent keeps them
        self._checking = threading.Lock()
        self._lock = threading.Lock()
        self._turns = threading.BoundedSemaphore(AT_ONCE_MAX)

    @property
    def this_site(self) -> str:
        """See ``AdminClient``."""
        return f"site {(self._work.site or self.site).name}"

    def list_other_sites(self) -> list[bytes]:
        """See ``AdminClient``."""
        return [site.site for site in self._invitation.sites if site != self.site]

    def open_page(self) -> ssl.SSLSocket:
        """Return a connection to the web UI of the site that has answered last."""
        return self._shake_hands(self.site, "page")[0]

    def welcome(self) -> LoginReply:
        """Return what the site says of the key."""
        self._release(self._open_anywhere(), is_reusable=True)
        assert self._welcome is not None, "set by each new connection"
        return self._welcome

    def at_one_site(self, work: Callable[[], T]) -> T:
        """See ``AdminClient``. Each site of the invitation gets one attempt."""
        if self._work.is_active:
            return work()
        try:
            self._work.is_active = True
            while True:
                self._work.site, self._work.uploaded = None, []
                try:
                    return work()
                except _SiteChanged:
                    continue  # ``given_up`` has grown, and ``_open_anywhere`` raises when no site is left
        finally:
            self._work.reset()

    def within_residency(self, upload: Callable[[], T]) -> T:
        """See ``AdminClient``."""
        work = self._work
        try:
            return upload()
        except OutsideResidency as error:
            if work.site is None:  # every site has refused
                raise
            work.given_up[work.site] = OutsideResidency(describe(work.site), why=error.what)
            raise _SiteChanged from None

    def for_job(self, job: str) -> AdminClient:
        """See ``AdminClient``. If no site is within, this one says what it withholds."""
        sites = self._invitation.sites
        if len(sites) == 1 or _shows_job(self, job):
            return self
        for site in sites:
            if site != self.site and _shows_job(LoginClient(replace(self._invitation, sites=(site,)), self._key), job):
                client = LoginClient(self._invitation, self._key)
                client.site = site
                return client
        return self

    def upload(self, path: str, file: BinaryIO, size: int, residency: Sequence[str] = ()) -> StoredBlob:  # noqa: ARG002
        """Send the file in pieces, from where an earlier attempt has ended, to a site within ``residency``."""
        work = self._work
        refreshed_at = time.monotonic()

        def on_piece(sent: int, total: int) -> None:
            nonlocal refreshed_at
            if total >= SHOWN_FROM_BYTES:
                current_reporter().uploaded(sent, total)
            if time.monotonic() > refreshed_at + REFRESH_S:
                refreshed_at = time.monotonic()
                for earlier in work.uploaded:
                    refresh_upload(self, earlier)

        def send() -> StoredBlob:
            stored = self.within_residency(partial(upload_in_pieces, self, file, size, residency, on_piece))
            work.uploaded.append(stored)
            return stored

        return self.at_one_site(send)

    @contextmanager
    def exchange(
        self,
        method: str,
        path: str,
        body: bytes | BinaryIO | None,
        headers: Mapping[str, str],
        timeout_s: float,
        *,
        is_read: bool = False,
    ) -> Iterator[http.client.HTTPResponse]:
        """See ``AdminClient``. Hundreds of threads would otherwise each begin a handshake, which the site limits."""
        with (
            self._turn(timeout_s),
            super().exchange(method, path, body, headers, timeout_s, is_read=is_read) as response,
        ):
            yield response

    @contextmanager
    def _turn(self, timeout_s: float) -> Iterator[None]:
        if not self._turns.acquire(timeout=timeout_s):
            mend = "use fewer threads and open streams, or a further Client"
            raise Busy("this login has too many requests under way", why=f"the limit is {AT_ONCE_MAX}", mend=mend)
        try:
            yield
        finally:
            self._turns.release()

    # --- connections -----------------------------------------------------------------------------
    def _may_repeat(self, method: str, path: str) -> bool:
        is_read = method == "GET" or path.startswith(_ONLY_READ) or path.endswith(("/challenge", "/report"))
        return is_read or _runs_model(path)

    def _attempts(self) -> int:
        """One for a kept connection that has died, and one for each site."""
        return 1 + len(self._invitation.sites)

    def _repeats_after(self, error: Exception, connection: http.client.HTTPConnection, path: str) -> bool:
        assert isinstance(connection, WatchedConnection), "made by _open_at"
        if not _runs_model(path):
            return True
        if isinstance(error, TimeoutError) and error.errno is None:  # the caller's time is up, not that of TCP
            return False
        note(f"atoll: {describe(connection.site)} did not respond, but may have run the request; it is sent again")
        return True

    def _connect(self, timeout_s: float, *, is_change: bool, idempotency_key: str) -> WatchedConnection:
        if site := self._sites_of_keys.get(idempotency_key):
            connection = self._open_for_same_key(site)
        else:
            connection = self._take_idle(is_change=is_change) or self._open_anywhere()
        if idempotency_key:
            self._remember_key(idempotency_key, connection.site)
        if self._work.is_active:
            self._work.site = connection.site
        is_watched = not is_change and len(self._invitation.sites) > 1
        connection.prepare(timeout_s, partial(self._is_lost, connection.site) if is_watched else None)
        return connection

    def _release(self, connection: http.client.HTTPConnection, *, is_reusable: bool) -> None:
        assert isinstance(connection, WatchedConnection), "made by _open_at"
        with self._lock:
            if is_reusable and connection.sock is not None and len(self._idle) < AT_ONCE_MAX:
                connection.prepare(STEP_S)  # the watcher would keep this client from being collected
                self._idle.append((connection, time.monotonic()))
                return
        connection.close()

    def _failed(self) -> None:
        """The other kept connections have probably died too."""
        with self._lock:
            _close_all(self._idle)

    def _take_idle(self, *, is_change: bool) -> WatchedConnection | None:
        """A request on a dead connection looks as if it may have run. So a change always tests it first."""
        connection, idle_s = self._pop_idle()
        if connection is None or not (is_change or idle_s > CHECKED_AFTER_S):
            return connection
        try:
            connection.ping()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            self._failed()
            if isinstance(error, TimeoutError):
                self._missed(connection.site, Unreachable(describe(connection.site), why=explain_failure(error)))
            return None
        return connection

    def _pop_idle(self) -> tuple[WatchedConnection | None, float]:
        """Return a kept connection, and for how long it has been idle."""
        wanted = self._work.site or self.site
        is_usable = wanted not in self._work.given_up and wanted not in self._recent_misses()
        with self._lock:
            while self._idle:
                connection, since = self._idle.pop()
                idle_s = time.monotonic() - since
                # One with something to read was closed by the site.
                if is_usable and connection.site == wanted and idle_s < IDLE_S and not connection.is_readable():
                    return connection, idle_s
                connection.close()
        return None, 0.0

    def _open_anywhere(self) -> WatchedConnection:
        """Raise a site's refusal of the key only if no site takes it: a new key may not have reached all of them."""
        work = self._work
        first = work.site or self.site
        failures, misses = dict(work.given_up), self._recent_misses()
        for site in sorted(self._invitation.sites, key=lambda site: (site in misses, site != first)):
            if site in failures:
                continue
            try:
                connection = self._open_at(site)
            except AtollError as error:
                failures[site] = error
                continue
            if site != first and first in misses:
                failures.setdefault(first, misses[first])
            if site != first and isinstance(failure := failures.get(first), Unreachable):
                note(f"atoll: {clean(failure.what)}: {clean(failure.why)}; using {site.name}")
                remember_site(self._invitation, site)
            elif site == self._unannounced:
                note(f"atoll: using {site.name}, because {self._invitation.sites[0].name} has lately not responded")
            self._unannounced = None
            if not any(isinstance(error, OutsideResidency) for error in failures.values()):
                self.site = site
            if work.site not in (None, site):
                work.given_up |= failures
                self._release(connection, is_reusable=True)
                raise _SiteChanged
            return connection
        raise _combine(failures)

    def _open_at(self, site: LoginSite) -> WatchedConnection:
        connected, self._welcome = self._shake_hands(site, "api")
        return WatchedConnection(site, connected)

    def _shake_hands(self, site: LoginSite, purpose: Purpose) -> tuple[ssl.SSLSocket, LoginReply]:
        try:
            opened = connect(site, self._invitation.root, self._key, purpose)
        except Unreachable as error:
            self._missed(site, error)
            raise
        self._signs[site] = _LastSeen(time.monotonic())
        return opened

    # --- requests that must not run twice --------------------------------------------------------
    def _remember_key(self, idempotency_key: str, site: LoginSite) -> None:
        with self._lock:
            self._sites_of_keys[idempotency_key] = site
            if len(self._sites_of_keys) > KEYS_MAX:
                self._sites_of_keys.popitem(last=False)

    def _open_for_same_key(self, site: LoginSite) -> WatchedConnection:
        try:
            return self._open_at(site)
        except Unreachable as error:
            raise OutcomeUnknown(
                f"{describe(site)} has got a request with this idempotency key, and does not respond",
                why=f"{error.why}; another site would run it again",
                mend="try again later, or with a new key if it may run twice",
            ) from error

    # --- silent sites ----------------------------------------------------------------------------
    def _missed(self, site: LoginSite, error: Unreachable) -> None:
        self._signs[site] = _LastSeen(time.monotonic(), Unreachable(error.what, why=error.why))  # without its traceback

    def _recent_misses(self) -> dict[LoginSite, Unreachable]:
        oldest = time.monotonic() - MISSED_S
        return {site: sign.miss for site, sign in self._signs.copy().items() if sign.miss and sign.at > oldest}

    def _is_lost(self, site: LoginSite, since: float) -> bool:
        """Whether the site takes no new connection, but another does. If none does, this machine's link is at fault."""
        with self._checking:  # all waiting threads share one check
            others = (other for other in self._invitation.sites if other != site)
            return not self._answers(site, since) and any(self._answers(other, since) for other in others)

    def _answers(self, site: LoginSite, since: float) -> bool:
        sign = self._signs.get(site)
        if sign is not None and sign.at > max(since, time.monotonic() - STEP_S):
            return sign.miss is None
        try:
            self._open_at(site).close()
        except AtollError as error:
            return not isinstance(error, Unreachable)
        return True

    def _unreachable(self, error: BaseException, _timeout_s: float) -> Unreachable:
        return Unreachable(
            f"the connection to {describe(self.site)} broke", why=explain_failure(error), mend="try again"
        )


_CLIENTS = weakref.WeakSet[LoginClient]()


def _begin_after_fork() -> None:
    for client in _CLIENTS:
        client.begin_in_process()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_begin_after_fork)


class _Work(threading.local):
    """What one thread does within ``at_one_site``."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.is_active = False
        self.site: LoginSite | None = None
        self.uploaded: list[StoredBlob] = []
        self.given_up: dict[LoginSite, AtollError] = {}


def _runs_model(path: str) -> bool:
    return path.startswith("/1/gateway/") and path.endswith(_RUN_MODEL)


def _shows_job(client: LoginClient, job: str) -> bool:
    try:
        return any(row.id == job and not row.withheld for row in JobList.read(client.get("/1/jobs")).jobs)
    except AtollError:
        return False


def _combine(failures: dict[LoginSite, AtollError]) -> AtollError:
    for error in failures.values():
        if not isinstance(error, Unreachable | OutsideResidency):
            return error
    why = "; ".join(f"{error.what}: {error.why}" for error in failures.values())
    if all(isinstance(error, OutsideResidency) for error in failures.values()):
        mend = "ask for an invitation with a site within the residency: atoll invite --sites NAME"
        return OutsideResidency("no site of this login may have the files", why=why, mend=mend)
    if any(isinstance(error, OutsideResidency) for error in failures.values()):
        return Unreachable("no site of this login that may have the files responds", why=why, mend="try again later")
    mend = "check the network; if the sites have other addresses now, log in with a new `atoll invite`"
    return Unreachable("no site of this login responds", why=why, mend=mend)


def _close_all(idle: list[tuple[WatchedConnection, float]]) -> None:
    while idle:
        idle.pop()[0].close()

"""Calls between simulated sites: pooled TLS connections, made in the ways that the site's planner names."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from agent.foundation.link_limits import link_limit_s
from agent.logic.site.mesh.connection_planning import DIRECT, ConnectionPath
from agent.simulation.fleet.host import Host, Process
from agent.simulation.fleet.links import Links
from agent.simulation.fleet.scenario import (
    CALL_BYTES,
    CALL_S,
    CONNECT_TIMEOUT_S,
    DECODED_BYTE_S,
    HANDSHAKE_BYTES,
    HANDSHAKE_S,
    IDLE_S,
    PROBE_BYTES,
    PROBE_IDLE_S,
    PROBE_WAITING_S,
    STREAM_FACTOR,
)
from agent.simulation.nat import SILENT_S

HEAD_START_S: Final = 0.25
"""The dialer tries the next way after so long."""
CROSSINGS: Final = {"direct": 4, "reversed": 12, "punched": 12, "relayed": 14}
"""How often a new connection crosses the link before it carries a call."""


@dataclass(eq=False, slots=True)
class _Connection:
    far: Process
    relay: Host | None
    used_at: float


@dataclass(eq=False, slots=True)
class Exchange:
    """One request and its answer."""

    caller: Process
    target: Host | None
    """None: nobody is at the address."""
    purpose: str
    """Under which its bytes are counted."""
    size: int
    received: Callable[[Process, "Exchange"], None]
    """Runs at the target, which passes the exchange to ``Calls.answer``, at once or later."""
    ended: Callable[[object], None]
    """Runs at the caller with the answer; None if none came."""
    may_detour: bool = True
    connection: _Connection | None = field(default=None, init=False)


class Calls:
    """All connections, and the exchanges that are under way."""

    def __init__(self, links: Links) -> None:
        """Start without connections."""
        self._links, self._clock = links, links.clock
        self._idle: dict[Process, dict[Host, list[_Connection]]] = {}
        self._open: dict[Exchange, None] = {}
        self.handshakes = 0

    def begin(self, exchange: Exchange, timeout_s: float, *, is_pooled: bool = True) -> None:
        """Send the request; ``is_pooled``: on an idle connection, if there is one."""
        self._open[exchange] = None
        link_s = 0.0 if exchange.target is None else exchange.caller.site.swim.link_s(exchange.target.id)
        self._clock.call_at(self._clock.now + link_limit_s(timeout_s, link_s), self._fail, exchange)
        caller, target = exchange.caller, exchange.target
        idle = self._idle.get(caller, {}).get(target) if target and is_pooled else None
        while idle:
            one = idle.pop()
            if self._clock.now < one.used_at + IDLE_S and self._is_whole(caller, one):
                exchange.connection = one
                caller.pay(CALL_S)
                self._request(exchange)
                return
        self._connect(exchange)

    def answer(self, exchange: Exchange, reply: object, size: int) -> None:
        """Send the answer."""
        assert exchange.connection is not None, "it has been received"
        hosts = exchange.connection.far.host, exchange.caller.host
        self._cross(exchange, *hosts, size, exchange.caller, self._answered, reply)

    def break_silent(self) -> None:
        """Have TCP give up the connections that a cut or a power failure has silenced."""
        for exchange in self._open:
            if exchange.connection is not None and not self._is_whole(exchange.caller, exchange.connection):
                self._clock.call_at(self._clock.now + SILENT_S, self._fail, exchange)
        self._idle = {caller: pool for caller, pool in self._idle.items() if caller.is_running}

    def _is_whole(self, caller: Process, one: _Connection) -> bool:
        is_relayed = one.relay is None or self._links.passes(caller.host, one.relay)
        return one.far.is_running and self._links.passes(caller.host, one.far.host) and is_relayed

    # --- a new connection ------------------------------------------------------------------------
    def _connect(self, exchange: Exchange) -> None:
        caller, target, now = exchange.caller, exchange.target, self._clock.now
        if target is not None:
            planner = caller.site.planner
            ways = [DIRECT]
            if target.id in planner.members:
                is_guest = target.router is not None and target.id in caller.site.gossip_paths.links
                ways = planner.ways(target.id, now, is_guest=is_guest, may_detour=exchange.may_detour)
            for place, way in enumerate(ways):
                if self._works(caller.host, target, way):
                    planner.worked(target.id, way, now)
                    self._shake_hands(exchange, target, way, place * HEAD_START_S)
                    return
            planner.failed(target.id)
        self._clock.call_at(now + CONNECT_TIMEOUT_S, self._fail, exchange)

    def _works(self, caller: Host, target: Host, way: ConnectionPath) -> bool:
        if not self._links.passes(caller, target):
            return False
        if way.via is None:
            return target.router is None
        via = self._links.hosts[way.via]
        if via.process is None or via.router is not None or not self._links.passes(caller, via):
            return False
        is_guest = target.id in via.process.site.gossip_paths.links
        if way.kind == "relayed":
            return is_guest or target.router is None
        return way.kind == "reversed" and is_guest and caller.router is None

    def _shake_hands(self, exchange: Exchange, target: Host, way: ConnectionPath, after_s: float) -> None:
        caller, far = exchange.caller, target.process
        assert far is not None, "the way works"
        via = None if way.via in (None, caller.host.id) else self._links.hosts[way.via]
        legs = [(caller.host, target)]
        if via is not None:
            legs += [(caller.host, via), (target, via)][: 1 + (way.kind == "relayed")]
        for host in (hop for leg in legs for hop in leg):
            host.sent["relayed" if host is via and host is not target else exchange.purpose] += HANDSHAKE_BYTES
            host.received[exchange.purpose] += HANDSHAKE_BYTES
            if host.process is not None:
                host.process.do(HANDSHAKE_S, lambda: None)
        self.handshakes += len(legs)
        exchange.connection = _Connection(far, via if way.kind == "relayed" else None, 0.0)
        after_s += self._links.stream_s(caller.host, target, CROSSINGS[way.kind])
        # The handshake waits its turn at both ends.
        far.later(after_s, caller.do, CALL_S, self._request, exchange)

    # --- request and answer ----------------------------------------------------------------------
    def _request(self, exchange: Exchange) -> None:
        assert exchange.connection is not None, "connected"
        far = exchange.connection.far
        if exchange in self._open:
            self._cross(exchange, exchange.caller.host, far.host, exchange.size, far, self._arrived)

    def _arrived(self, exchange: Exchange) -> None:
        assert exchange.connection is not None, "connected"
        exchange.connection.used_at = self._clock.now
        exchange.received(exchange.connection.far, exchange)

    def _cross(
        self,
        exchange: Exchange,
        sender: Host,
        receiver: Host,
        size: int,
        process: Process,
        action: Callable[..., None],
        *arguments: object,
    ) -> None:
        connection, links = exchange.connection, self._links
        if connection is None or not self._is_whole(exchange.caller, connection):
            return
        sent = int(size * STREAM_FACTOR) + CALL_BYTES
        sender.sent[exchange.purpose] += sent
        receiver.received[exchange.purpose] += sent
        if (relay := connection.relay) is None:
            takes_s = links.stream_s(sender, receiver)
        else:
            relay.sent["relayed"] += sent
            takes_s = links.stream_s(sender, relay) + links.stream_s(relay, receiver)
        at = self._clock.now + takes_s + size / links.plan.uplink_bytes_per_s
        cpu_s = CALL_S + size * DECODED_BYTE_S
        self._clock.call_at(at, process.do, cpu_s, action, exchange, *arguments)

    def _answered(self, exchange: Exchange, reply: object) -> None:
        """A late answer is dropped, but its connection is kept."""
        connection, caller, now = exchange.connection, exchange.caller, self._clock.now
        assert connection is not None, "connected"
        self._keep_alive(exchange, (now - connection.used_at) // PROBE_WAITING_S)
        connection.used_at = now
        self._idle.setdefault(caller, {}).setdefault(connection.far.host, []).append(connection)
        self._clock.call_at(now + IDLE_S, self._expire, exchange, now)
        if exchange in self._open:
            del self._open[exchange]
            exchange.ended(reply)

    def _expire(self, exchange: Exchange, used_at: float) -> None:
        connection = exchange.connection
        assert connection is not None, "connected"
        pool = self._idle.get(exchange.caller, {})
        idle = pool.get(connection.far.host, [])
        if connection.used_at == used_at and connection in idle:
            self._keep_alive(exchange, IDLE_S // PROBE_IDLE_S)
            idle.remove(connection)
        if not idle:
            pool.pop(connection.far.host, None)

    def _keep_alive(self, exchange: Exchange, probes: float) -> None:
        assert exchange.target is not None, "connected"
        for host in (exchange.caller.host, exchange.target):
            purpose = "requests" if exchange.purpose == "requests" else "keepalive"
            host.sent[purpose] += int(probes) * PROBE_BYTES
            host.received[purpose] += int(probes) * PROBE_BYTES

    def _fail(self, exchange: Exchange) -> None:
        if exchange in self._open:
            del self._open[exchange]
            exchange.caller.do(CALL_S, exchange.ended, None)

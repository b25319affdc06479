"""A machine with an enrolment key asks the cluster's issuers until one has admitted it."""

import random
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import replace

from agent.cli.site.join_client import (
    ENROL_PATH,
    REFUSED,
    ConnectOptions,
    IssuedCredentials,
    Place,
    Route,
    converse,
    first_answer,
    kept_seeds,
)
from agent.cli.site.new_site_files import make_state_dir
from agent.config.settings import SiteSettings
from agent.drivers.hardware.machine_identity import describe_machine, hardware_addresses
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import JoinKeys, prepare_join
from agent.drivers.system.machine_file import LastMachine, read_last_machine, write_last_machine
from agent.foundation.errors import OutcomeUnknown, Refused, Unreachable
from agent.logic.identity.certificates import site_id
from agent.logic.identity.enrolment.requests import ADDRESSES_MAX, EnrolReply, PrivateEnrolmentKey, make_request
from agent.logic.identity.join_tokens import IssuerProof, check_credentials, check_member
from agent.wire.messagepack_codec import pack

AGAIN_S = 20.0
"""Pause after no issuer has answered a machine that waits."""
PLACES_MAX = 4 * ADDRESSES_MAX


def enrol(
    key: PrivateEnrolmentKey,
    settings: SiteSettings,
    timeout_s: float,
    ways: ConnectOptions,
    is_wanted: Callable[[], bool],
) -> IssuedCredentials:
    """Wait for a certificate. The machine's keys stay if this fails, so that it keeps its place in the list.

    Raises:
        Refused: no issuer takes the key, or ``is_wanted`` has ended the wait.
        Unreachable, OutcomeUnknown: no issuer answers the first request.
    """
    keys = _own_keys(settings)
    asking, said = _EnrolmentClient(key, keys, timeout_s, ways), ""
    own = site_id(keys.site_private.public_key()).hex()[:12]
    while is_wanted() and not (settings.identity_dir / "chain.pem").exists():
        try:
            reply, route = asking.ask()
        except (Unreachable, OutcomeUnknown) as error:
            if not said:
                raise
            again_s, text = AGAIN_S, str(error)
        else:
            if (credentials := reply.credentials) is not None:
                public = (
                    private_key.public_key().public_bytes_raw()
                    for private_key in (keys.site_private, keys.gossip_private)
                )
                check_credentials(key.root, next(public), next(public), credentials, wall())
                seeds = kept_seeds(route, (*reply.issuers, *key.seeds))
                return IssuedCredentials(credentials, seeds, route.proxy)
            again_s = reply.again_s
            text = f"this machine is {reply.state} at {route}; an admin lets it in with: atoll enrol accept {own}"
        if text != said:
            print(said := text, file=sys.stderr, flush=True)
        time.sleep(again_s * random.uniform(0.5, 1.0))  # noqa: S311 - spreads machines that booted together
    raise Refused(REFUSED, why="this machine was given another token while it waited")


def _own_keys(settings: SiteSettings) -> JoinKeys:
    """Return keys that were made on this machine.

    A disk image may contain the keys of a machine that had begun to ask.
    """
    make_state_dir(settings)
    addresses = hardware_addresses()
    if read_last_machine(settings.machine_file).is_other(addresses):
        shutil.rmtree(settings.identity_dir, ignore_errors=True)
    keys = prepare_join(settings.identity_dir)
    write_last_machine(settings.machine_file, LastMachine(addresses))
    return keys


class _EnrolmentClient:
    """Remembers where issuers are."""

    def __init__(self, key: PrivateEnrolmentKey, keys: JoinKeys, timeout_s: float, ways: ConnectOptions) -> None:
        self._key, self._keys, self._timeout_s, self._ways = key, keys, timeout_s, ways
        self._machine = describe_machine()
        self._places: tuple[Place, ...] = key.seeds

    def ask(self) -> tuple[EnrolReply, Route]:
        """The first answer of an issuer; raises as ``first_answer``."""
        known = self._places
        try:
            reply, route = first_answer(known, self._timeout_s, self._ways, self._ask_at)
        except (Refused, Unreachable):
            if not (named := [place for place in self._places if place not in known]):
                raise
            ways = replace(self._ways, seeds=(), browse=tuple)
            reply, route = first_answer(named, self._timeout_s, ways, self._ask_at)
        # The same issuer is asked first next time, because only that one will know of the acceptance.
        self._places = tuple(dict.fromkeys(((route.host, route.port), *self._places)))
        if route.proxy is not None:
            self._ways = replace(self._ways, proxy=route.proxy)
        return reply, route

    def _ask_at(self, route: Route, connect_s: float, answer_s: float) -> EnrolReply:
        def body(shown: IssuerProof, leaf: bytes) -> bytes:
            there, keys = check_member(self._key.root, shown, leaf, wall()), self._keys
            return pack(
                make_request(there.site, keys.site_private, keys.gossip_private, self._machine, self._key.signer)
            )

        reply = converse(self._places, route, connect_s, answer_s, ENROL_PATH, body, EnrolReply)
        self._places = tuple(dict.fromkeys((*self._places, *reply.issuers)))[:PLACES_MAX]
        if reply.state == "elsewhere":
            raise Unreachable(f"{route} is no issuer", why="it is a site, but no issuer")
        return reply

"""The machines that wait at one issuer for an admin's decision.

Kept in memory only: each machine keeps asking, so the list is complete again soon after a restart.
"""

from collections import Counter
from dataclasses import dataclass

from agent.foundation.errors import Busy, NotFound
from agent.foundation.ids import SiteId
from agent.logic.identity.enrolment.admissions import AdmissionTerms
from agent.logic.identity.enrolment.requests import AGAIN_S_MAX, EnrolRequest

WAITING_MACHINES_MAX = 1000
"""Their list fits into one answer to an admin."""
FORGET_S = 2.5 * AGAIN_S_MAX
"""A machine that has not asked for this long is taken to be switched off."""
AGAIN_S = (2.0, 30.0)
"""Least and longest pause of a machine while few wait; it grows with the wait, because links may be metered."""
WAIT_PER_PAUSE = 20
REQUESTS_PER_S = 10.0
"""Requests per second of all waiting machines together: a fifth of the handshakes that strangers may make."""


@dataclass(slots=True)
class WaitingMachine:
    """One machine, as of its latest request."""

    request: EnrolRequest
    terms: AdmissionTerms
    address: str
    """From which the request came; the only thing that the machine cannot choose."""
    since_s: float
    heard_s: float
    is_rejected: bool = False
    """A rejected machine is not listed. It keeps asking, so that a mistake can be undone without visiting it."""


class WaitingMachines:
    """At most ``WAITING_MACHINES_MAX``; times are Unix seconds."""

    def __init__(self) -> None:
        self._machines: dict[SiteId, WaitingMachine] = {}

    def listed(self, now_s: float) -> dict[SiteId, WaitingMachine]:
        """Return the machines that still ask, in the order of their arrival."""
        self._machines = {
            site: machine for site, machine in self._machines.items() if now_s - machine.heard_s < FORGET_S
        }
        return self._machines

    def get(self, site: SiteId, now_s: float) -> WaitingMachine:
        """The machine with this id.

        Raises:
            NotFound: it does not wait here.
        """
        if (found := self.listed(now_s).get(site)) is None:
            raise NotFound(
                f"the machine {site.hex()[:12]} does not wait here",
                why="it was accepted already, is switched off, or asks another issuer now",
                mend="atoll enrol list shows who waits",
            )
        return found

    def heard(
        self, site: SiteId, request: EnrolRequest, terms: AdmissionTerms, address: str, now_s: float
    ) -> WaitingMachine:
        """Note a verified request.

        The first description and key stay, so that an admin accepts what was on the screen.

        Raises:
            Busy: the list is full.
        """
        known = self._machines.get(site)
        if known is None:
            self._make_room(terms.key, address, now_s)
            known = self._machines[site] = WaitingMachine(request, terms, address, now_s, now_s)
        elif known.terms.key != terms.key:
            raise Busy(
                "this machine waits with another key", mend=f"it can use the new one in {FORGET_S / 60:.0f} minutes"
            )
        known.terms, known.address, known.heard_s = terms, address, now_s
        return known

    def remove(self, site: SiteId) -> None:
        """Remove a machine that was admitted, or can no longer be admitted."""
        self._machines.pop(site, None)

    def again_s(self, machine: WaitingMachine) -> float:
        """How long the machine shall pause."""
        least, longest = AGAIN_S
        own = min(longest, (machine.heard_s - machine.since_s) / WAIT_PER_PAUSE)
        return min(AGAIN_S_MAX, max(least, own, len(self._machines) / REQUESTS_PER_S))

    def _make_room(self, key: bytes, address: str, now_s: float) -> None:
        """If the list is full, drop a machine of the key and address with the most, so that none can fill the list."""
        if len(self._machines) < WAITING_MACHINES_MAX:
            return
        machines = self.listed(now_s)
        if len(machines) < WAITING_MACHINES_MAX:
            return
        keys = Counter(machine.terms.key for machine in machines.values())
        sources = Counter((machine.terms.key, machine.address) for machine in machines.values())

        def crowd(one: WaitingMachine) -> tuple[bool, int, int, float]:
            return one.is_rejected, keys[one.terms.key], sources[one.terms.key, one.address], one.since_s

        site = max(machines, key=lambda site_id: crowd(machines[site_id]))
        is_rejected, of_key, of_source, _ = crowd(machines[site])
        if not is_rejected and of_key <= keys[key] + 1 and of_source <= sources[key, address] + 1:
            raise Busy(
                f"{WAITING_MACHINES_MAX} machines wait already",
                mend="accept or reject some (atoll enrol list), or revoke a key that was stolen",
            )
        del machines[site]

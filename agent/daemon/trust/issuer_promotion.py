"""Makes this site an issuer: creates the key, and uses it once the root has certified it.

The certificate arrives with the trust log, so nothing has to be copied.
"""

import asyncio
import logging
from dataclasses import replace

from agent.daemon.trust.certificate_renewal import CertificateRenewal
from agent.daemon.trust.join_server import JoinServer
from agent.drivers.mesh.server import Handle
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.foundation.errors import AtollError, Refused
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import IssuerKey, key_id
from agent.logic.identity.trust_log import TrustLog
from agent.wire.mesh_calls import Call, Declined, IssuerKeyOffer, IssuerKeyRequest, Reply
from agent.wire.messagepack_codec import pack

_log = logging.getLogger("atoll.trust")


class IssuerSetup:
    """This site's issuer key."""

    def __init__(self, trust: TrustLog, renewing: CertificateRenewal, joining: JoinServer) -> None:
        """``renewing`` holds the current keys; it and ``joining`` use the issuer key."""
        self._trust, self._renewing, self._joining = trust, renewing, joining
        self._lock = asyncio.Lock()
        self.trouble = ""
        """Why a certified key could not be stored, for ``atoll doctor``."""

    @property
    def issuer(self) -> bytes | None:
        """Id of the key with which this site admits and renews others; None if it may not."""
        found = self._renewing.keys.issuer
        identifier = None if found is None else key_id(found.private_key.public_key())
        return identifier if identifier in self._trust.issuers() else None

    def _adopt(self, issuer: IssuerKey) -> None:
        self._renewing.keys = keys = replace(self._renewing.keys, issuer=issuer)
        self._joining.recertified(keys)

    async def request(self) -> bytes:
        """This site's packed request for the root; the key is on disk when this returns.

        Raises:
            Refused: this site is revoked.
            ConfigError: the identity folder cannot be written.
        """
        from agent.logic.identity.issuer_certification import make_issuer_request  # noqa: PLC0415 - loaded on first use

        keys = self._renewing.keys
        if keys.site in self._trust.revoked():
            raise Refused("this site is revoked", mend="choose another site as issuer")
        async with self._lock:
            private = await asyncio.to_thread(keystore.prepare_issuer, keys, self._trust.revoked())
        return pack(make_issuer_request(keys.passport, keys.site_private, private, wall()))

    def wrap(self, others: Handle) -> Handle:
        """Handle ``IssuerKeyRequest`` calls; pass all others to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, IssuerKeyRequest):
                return await others(sender, message)
            try:
                return IssuerKeyOffer(await self.request())
            except AtollError as error:
                return Declined(str(error)[:400])

        return handle

    async def check_certified(self) -> None:
        """Start using this site's issuer key if the trust log has a certificate for it."""
        async with self._lock:
            keys = self._renewing.keys
            certified = self._trust.issuers()
            try:
                private = await asyncio.to_thread(keystore.pending_issuer, keys)
                certificate = None
                if private is not None:
                    certificate = certified.get(key_id(private.public_key()))
                if private is None or certificate is None:
                    return
                if keys.issuer is not None and keys.issuer.certificate == certificate:
                    return
                issuer = IssuerKey(private, certificate)
                await asyncio.to_thread(keystore.store_issuer, keys, issuer)
            except AtollError as error:
                self.trouble = str(error)
                _log.warning("this site was made an issuer and cannot be one: %s", error)
                return
            self.trouble = ""
            self._adopt(issuer)
            _log.info("this site is an issuer now: key %s admits and renews", short(key_id(private.public_key())))

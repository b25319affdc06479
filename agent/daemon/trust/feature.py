"""Wires admission, certificate renewal and the trust log."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from random import SystemRandom

from agent.config.proxy_settings import proxy_of
from agent.daemon.api.data_provenance import answer_with, no_data
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Check, Finding
from agent.daemon.trust import only_admin_key, people, removed_key_checks
from agent.daemon.trust.certificate_renewal import CertificateRenewal, CertificateUsers
from agent.daemon.trust.certificates_by_name import CertificatesByName
from agent.daemon.trust.holdings import dependent_sites
from agent.daemon.trust.issuer_promotion import IssuerSetup
from agent.daemon.trust.join_server import JoinServer, living_records
from agent.daemon.trust.log_commands import AdminTrust
from agent.daemon.trust.publisher_expiry import check_expiry
from agent.daemon.trust.retired_issuers import retired_issuers, sync_certificates
from agent.drivers.mesh.server import MeshServer
from agent.drivers.system.clock import wall_s
from agent.logic.identity.certificates import key_id
from agent.logic.identity.expired_certificate_instructions import join_commands
from agent.wire.answers.status import TrustStatus
from agent.wire.documents.site_move import SiteMove
from agent.wire.mesh_calls import Introduction
from agent.wire.questions import NAMESAKES, RENEW, SYNC_CERTIFICATES, TOKEN

VIEWS = [View("people", "People and keys", "people.js", position=95, group="Security")]


@dataclass(kw_only=True, eq=False, repr=False)
class TrustFeature(Feature):
    """The trust feature, with the parts that other features use."""

    renewing: CertificateRenewal
    joining: JoinServer
    certificate_checks: Check
    start: Callable[[MeshServer, Callable[[], None]], None]
    """Starts renewing.

    It takes the server that uses the certificate, and a function that tells the gateway of a new certificate.
    """


def wire_trust(core: Core, book: Sequence[Introduction]) -> TrustFeature:
    """``book``: the stored peer book; it also has sites whose certificates have expired."""
    site, driver, keys, settings = core.site, core.driver, core.first_keys, core.settings
    own_admin = None if keys.admin is None else key_id(keys.admin.public_key())
    retired = partial(retired_issuers, site)
    renewing = CertificateRenewal(
        site,
        keys,
        site.trust,
        core.identities,
        book,
        SystemRandom(),
        driver.spawn,
        join_commands(core.config),
        proxy_of(settings.network),
        retired,
    )
    core.lifecycle.close_later(renewing.stop)
    core.away = renewing.away
    joining = JoinServer(
        keys,
        site.trust,
        core.identities,
        core.store,
        core.first_location.seeds,
        book,
        partial(living_records, site),
        retired,
        lambda: site.catalog.of_kind(SiteMove),
    )
    issuing = IssuerSetup(site.trust, renewing, joining)
    core.effect_runner.on_trust.append(lambda: driver.spawn(issuing.check_certified()))
    admin = AdminTrust(site.trust, driver, core.effect_runner, core.mesh, issuing, renewing.away)

    def start(server: MeshServer, tell_gateway: Callable[[], None]) -> None:
        driver.spawn(issuing.check_certified())
        users = CertificateUsers(core.mesh, server, joining, driver.feed, tell_gateway)
        renewing.start(users)

    def certificate_checks() -> Iterator[Finding]:
        return renewing.checks()

    async def status() -> TrustStatus:
        return TrustStatus(certificate=renewing.summary(), trust=admin.summary())

    return TrustFeature(
        holdings=dependent_sites(site),
        views=VIEWS,
        routes=[*joining.routes(), *renewing.routes(), *admin.routes(), *people.routes(core)],
        questions=[
            answer_with(TOKEN, joining.token_for_admin),
            answer_with(NAMESAKES, CertificatesByName(core.identities, book, keys.root).answer),
            answer_with(RENEW, renewing.renew_for_admin),
            answer_with(SYNC_CERTIFICATES, partial(sync_certificates, driver)),
        ],
        calls=[issuing.wrap],
        checks=[
            no_data(certificate_checks),
            no_data(admin.checks),
            no_data(lambda: check_expiry(site.catalog, wall_s())),
        ],
        slow_checks=[
            no_data(renewing.issuer_checks),
            no_data(lambda: removed_key_checks.checks(site) + removed_key_checks.advice(site)),
            no_data(partial(only_admin_key.advice, site.trust, own_admin, settings.identity_dir / "admin.key")),
        ],
        status=no_data(status),
        renewing=renewing,
        joining=joining,
        certificate_checks=certificate_checks,
        start=start,
    )

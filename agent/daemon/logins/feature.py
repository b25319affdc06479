"""Wires logins. A site without ``[login] host`` only answers that it takes none."""

import logging
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.config.field_validators import is_nobodys, split_host_port
from agent.daemon.api.data_provenance import answer_with, no_data
from agent.daemon.api.logins import Login
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Finding
from agent.daemon.core.listen_checks import host_port
from agent.daemon.models.feature import ModelsFeature
from agent.daemon.trust.feature import TrustFeature
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import wall_s
from agent.logic.audit.admin_commands import login_decision
from agent.logic.serving.error_responses import witnesses_awaited
from agent.wire.question_types import LoginAddress
from agent.wire.questions import LOGIN_ADDRESS

if TYPE_CHECKING:
    from agent.daemon.logins.listener import LoginListener

_log = logging.getLogger("atoll.logins")


async def wire_logins(core: Core, trust: TrustFeature, audit: AuditLog, models: ModelsFeature) -> Feature:
    """Logins get the routes of the features that were added before. The site also runs if the port is taken."""
    settings = core.settings.login
    address = LoginAddress(site=core.site.me.hex(), host="", port=0)

    async def answer_address(_arguments: Mapping[str, Any], _by: str) -> LoginAddress:
        return _announced(core) if is_open else address

    is_open, problem = False, ""
    feature = Feature(questions=[answer_with(LOGIN_ADDRESS, answer_address)])
    if settings.host is None:
        return feature
    where = host_port(settings.host, settings.port)
    listener = await _make_listener(core, trust, audit, models)
    try:
        listener.open(settings.host, settings.port)
    except OSError as error:
        problem = f"this site cannot take logins at {where}: {error.strerror or error}"
        _log.error("%s", problem)
    else:
        is_open = True
        _log.info("logins are taken at %s", where)

    def checks() -> Iterator[Finding]:
        remedy = "stop what holds the port, or change [login] host or port; then restart the site"
        yield Finding("logins", "problem" if problem else "ok", problem or f"taken at {where}", remedy)

    feature.checks, feature.tasks = [no_data(checks)], [listener.keep_reviewing]
    return feature


async def _make_listener(core: Core, trust: TrustFeature, audit: AuditLog, models: ModelsFeature) -> "LoginListener":
    # Few sites take logins, so the others do not load these modules.
    from agent.daemon.logins import keys, model_requests  # noqa: PLC0415
    from agent.daemon.logins.api_server import LoginApi  # noqa: PLC0415
    from agent.daemon.logins.listener import LoginListener  # noqa: PLC0415
    from agent.daemon.models.gateway_proxy import Gateway  # noqa: PLC0415

    def record(login: Login, action: str) -> None:
        audit.note(login_decision(action, login.title, core.site.me), int(wall_s() * 1000))

    def identify(key: Ed25519PublicKey) -> Login:
        if core.notes.is_waiting:  # the key may have been removed since the backup
            raise witnesses_awaited()
        return keys.identify(core, key)

    gateway = Gateway.listening_at(models.http, models.applications.certificate)
    routes = [*core.routes(), *model_requests.routes(gateway, models.applications.for_page)]
    api = await LoginApi.start(routes, identify, record)
    core.lifecycle.close_later(api.close)
    servers = {purpose: serve for feature in core.features for purpose, serve in feature.login_servers.items()}
    listener = LoginListener(lambda: trust.renewing.keys, identify, {"api": api.serve, **servers})
    core.lifecycle.close_later(listener.close)
    return listener


def _announced(core: Core) -> LoginAddress:
    settings = core.settings.login
    host, port = settings.host or "", settings.port
    if settings.announce:
        host, port = split_host_port(settings.announce) or (settings.announce, port)
    elif is_nobodys(host):
        record = core.site.swim.record
        host = record.addresses[0].host if record.addresses else record.endpoint.host
    return LoginAddress(site=core.site.me.hex(), host=host, port=port)

"""How applications reach a site of ``atoll serve``: its URL, and a token if requests need one.

The site keeps only the token's hash. The token itself is in a file that only the user can read, so that each start
prints the same one.
"""

import argparse
import hashlib
from contextlib import suppress
from dataclasses import dataclass, field, replace

from agent.cli.models.gateway_request import Endpoint, endpoint_of
from agent.cli.serve.local_site import LocalSite
from agent.cli.serve.site_settings import read_config
from agent.cli.shared.reporting import note
from agent.cli.shared.text_files import read_line
from agent.config.address_detection import find_own_address
from agent.config.sections.network import ListenSection
from agent.drivers.network.http_proxy import authority
from agent.drivers.system.file_locks import FileLock
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import UsageError
from agent.logic.serving.token_authentication import EVERY_MODEL, READ, SERVE
from agent.wire.answers.application_tokens import NewToken, TokenList
from agent.wire.answers.page_links import PageLink
from agent.wire.documents.application import token_id

TOKEN_FILE_BYTES_MAX = 1024
"""Far above any token."""
_ALL_IPV4, _ALL_IPV6 = "0.0.0.0", "::"  # noqa: S104 - compared


@dataclass(frozen=True, slots=True)
class Access:
    """What a request to the site needs."""

    endpoint: Endpoint
    """For this machine's own requests."""
    url: str
    token: str = field(repr=False)
    """Empty if requests need none."""
    replaces_token: bool
    """The token of earlier starts works no more."""
    is_local: bool
    """Only programs of this machine can connect."""
    certificate: str = ""
    """The file that clients must trust, if the certificate is self-signed."""
    pin: str = ""
    """The hash of its key, for curl."""


def open_access(site: LocalSite) -> Access:
    """Return how the site is reached, and make a token if requests need one and the former one is gone."""
    status = site.wait_until_ready()
    given = read_config(site.folder)["listen"]
    listen = ListenSection(**{key: given[key] for key in ("http_host", "public_url") if key in given})
    token, replaces_token = "", False
    if status.is_token_required:
        with FileLock(site.folder.change_lock):
            token, replaces_token = _keep_token(site)
    address = status.http
    if listen.http_host in (_ALL_IPV4, _ALL_IPV6):
        address = authority(find_own_address(is_ipv6=listen.http_host == _ALL_IPV6), given["http_port"])
    if listen.http_host == _ALL_IPV6 and not status.http_certificate:  # HTTPS takes both (``persistent_listeners``)
        note(f"atoll: at {_ALL_IPV6}, HTTP answers only over IPv6; for IPv4, give --host {_ALL_IPV4}")
    endpoint = endpoint_of(argparse.Namespace(config=site.folder.config, socket=None, url=None))
    url = f"{'https' if status.http_certificate else 'http'}://{address}"
    access = Access(endpoint, url, token, replaces_token, listen.is_local)
    if status.http_certificate != str(site.folder.http_certificate):
        return access
    from agent.cli.serve.self_signed_certificate import read_pin  # noqa: PLC0415 - it would delay every start

    return replace(access, certificate=status.http_certificate, pin=read_pin(site.folder))


def page_link(site: LocalSite) -> str:
    """Return a new link to the web UI, which works once."""
    return PageLink.read(site.admin.post("/1/page")).url


def _keep_token(site: LocalSite) -> tuple[str, bool]:
    """Return a valid token, and whether it replaces another."""
    token = ""
    with suppress(UsageError):  # the user has deleted the file to get a new token
        token = read_line(site.folder.token, TOKEN_FILE_BYTES_MAX).strip()
    rows = TokenList.read(site.admin.get("/1/applications/tokens")).tokens
    former = next((row for row in rows if row.name == SERVE and not row.is_fleet), None)
    if former is not None and former.state != "revoked":
        if former.id == token_id(hashlib.sha256(token.encode()).digest()):
            return token, False
        site.admin.post("/1/applications/revoke", {"name": SERVE})
    wanted = {"name": SERVE, "scopes": [EVERY_MODEL, READ]}
    token = NewToken.read(site.admin.post("/1/applications/tokens", wanted)).token
    replace_file(site.folder.token, f"{token}\n".encode())
    return token, former is not None

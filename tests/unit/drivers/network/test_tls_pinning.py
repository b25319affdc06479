"""Only the intended site passes the check after a handshake (see also ``test_mesh_server``)."""

import asyncio
import ssl
from datetime import UTC, datetime

import pytest

from agent.drivers.network import tls
from agent.drivers.network.tls_pinning import require_site
from agent.foundation.ids import SiteId
from tests.unit.drivers.cluster_of_site_keys import founded


@pytest.fixture
async def answered(tmp_path):
    keys = founded(tmp_path / "hub")
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls.server_context(keys))
    port = server.sockets[0].getsockname()[1]
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls.client_context(keys))
    verify = tls.verifier(keys, set, lambda: datetime.now(UTC))
    yield keys.site, writer.get_extra_info("ssl_object"), verify
    writer.close()
    await writer.wait_closed()
    server.close()
    await server.wait_closed()


async def test_the_intended_site_passes_and_so_does_any_member_in_a_greeting(answered):
    site, connection, verify = answered
    assert require_site(connection, verify, site).site == site
    assert require_site(connection, verify, None).site == site


async def test_another_site_is_refused(answered):
    _, connection, verify = answered
    with pytest.raises(ssl.SSLCertVerificationError, match="another site"):
        require_site(connection, verify, SiteId(b"\1" * 32))

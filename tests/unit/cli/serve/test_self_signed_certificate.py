"""The certificate of ``atoll serve --host``."""

import ssl
import stat
from contextlib import suppress
from datetime import timedelta

import pytest

from agent.cli.serve import self_signed_certificate
from agent.cli.serve.self_signed_certificate import keep_certificate, read_pin
from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.drivers.system.clock import wall


def shake_hands(folder: LocalSiteFolder, host: str) -> None:
    """In memory, as a client that trusts only the folder's certificate."""
    trusting = ssl.create_default_context(cafile=folder.http_certificate)
    serving = ServedCertificate(folder.http_certificate, folder.http_key).context
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = trusting.wrap_bio(down, up, server_hostname=host), serving.wrap_bio(up, down, server_side=True)
    for side in (client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_clients_that_trust_the_file_accept_it_for_the_sites_names_only(tmp_path):
    folder = LocalSiteFolder(tmp_path)
    keep_certificate(folder, "192.0.2.7", ["ai.example.org"])
    for host in ("192.0.2.7", "ai.example.org", "localhost"):
        shake_hands(folder, host)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(folder, "192.0.2.8")
    assert stat.S_IMODE(folder.http_key.stat().st_mode) == 0o600


def test_it_is_replaced_only_for_a_new_address_or_near_its_end_and_keeps_its_key(tmp_path, monkeypatch):
    folder = LocalSiteFolder(tmp_path)

    def kept(host: str) -> bytes:
        keep_certificate(folder, host, ())
        return folder.http_certificate.read_bytes()

    first, pin = kept("192.0.2.7"), read_pin(folder)
    assert kept("192.0.2.7") == first
    moved = kept("192.0.2.8")
    shake_hands(folder, "192.0.2.8")
    monkeypatch.setattr(self_signed_certificate, "wall", lambda: wall() + timedelta(days=800))
    assert (kept("192.0.2.8") != moved, read_pin(folder)) == (True, pin)

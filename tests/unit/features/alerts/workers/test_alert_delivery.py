"""Messages reach a real HTTP server and a real mail server, and failures are explained."""

import email
import email.policy
import hashlib
import hmac
import json
import socket
import ssl
import threading
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from agent.features.alerts.settings import ReceiverSection
from agent.features.alerts.workers.alert_delivery import DeliveryRequest, DeliveryResult, deliver
from agent.features.alerts.workers.alert_formats import Event

EVIL = "a\nBcc: x@y.z\r\n\x1b[2Jß"
MESSAGE = {
    "id": "12ab",
    "site": "berlin",
    "state": "begun",
    "at": 1e9,
    "title": f"berlin: {EVIL}",
    "text": f"{EVIL}\n.\nTry: this",
    "causes": [{"text": EVIL, "fix": "this"}],
}


class Hook(BaseHTTPRequestHandler):
    """Answers with the status in its path."""

    got: list[tuple[str, Any, bytes]] = []  # noqa: RUF012 - one server a test

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.got.append((self.path, self.headers, body))
        self.send_response(int(self.path.split("/")[1][:3]))
        self.send_header("Location", "http://127.0.0.9:1/elsewhere")
        if is_limited := self.path.startswith("/429"):
            self.send_header("Retry-After", "30")
        self.end_headers()
        self.wfile.write(b"no such \x1b hook " + self.path.encode() * is_limited)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def hook() -> Iterator[str]:
    Hook.got = []
    with ThreadingHTTPServer(("127.0.0.1", 0), Hook) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def posted(url: str, secret: str = "") -> DeliveryResult:
    return deliver(DeliveryRequest("webhook", asdict(ReceiverSection(url=url, key_file=secret)), MESSAGE))


def received(events: Sequence[Any] = (), **settings: Any) -> DeliveryResult:
    return deliver(DeliveryRequest("receiver chat", asdict(ReceiverSection(**settings)), MESSAGE, events))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_address_comes_from_a_file_as_editors_save_it(hook, tmp_path, encoding) -> None:
    (file := tmp_path / "url").write_text(f" {hook}/204/abc?thread_id=7 \r\n", encoding)
    assert received(format="discord", url_file=file).is_delivered
    [(path, headers, _)] = Hook.got
    assert path == "/204/abc?thread_id=7&wait=true"
    assert headers["User-Agent"].startswith("DiscordBot (")


def test_a_rejected_message_is_told_from_a_receiver_that_takes_none(hook) -> None:
    results = [received(format="slack", url=f"{hook}/{status}") for status in (400, 401, 503)]
    assert [result.is_rejected for result in results] == [True, False, False]


def test_secrets_come_from_the_environment_and_stay_out_of_errors(hook, monkeypatch) -> None:
    assert "no environment variable URL" in received(format="slack", url_variable="URL").problem
    for url, expected in (
        (f"{hook}/429/private-part", "responds with 429 Too Many Requests: no such hook [hidden]"),
        (f"{hook}/200/private-part x", "the text in URL must be an address"),
    ):
        monkeypatch.setenv("URL", url)
        result = received(format="slack", url_variable="URL")
        assert expected in result.problem
        assert "private-part" not in repr(result)
        assert result.retry_after_s == (30 if "429/" in url else 0)
    monkeypatch.setenv("URL", f"{hook}/200")
    monkeypatch.setattr("agent.features.alerts.workers.alert_delivery.is_loopback", lambda _: False)
    assert "would be sent unencrypted" in received(format="slack", url_variable="URL").problem
    assert len(Hook.got) == 1


def test_pagerduty_gets_a_request_for_each_cause(hook, monkeypatch) -> None:
    monkeypatch.setenv("KEY", "k" * 32)
    events = [asdict(Event("c1", "berlin", key, "text", "", "begun", 1e9)) for key in "ab"]
    assert received(events, format="pagerduty", url=f"{hook}/202", key_variable="KEY").is_delivered
    bodies = [json.loads(body) for _, _, body in Hook.got]
    assert [body["routing_key"] for body in bodies] == ["k" * 32] * 2
    assert len({body["dedup_key"] for body in bodies}) == 2


def test_a_webhook_gets_json_with_a_signature(hook: str, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("s3cret\n")
    assert posted(f"{hook}/200/x?token=1", str(secret)) == DeliveryResult(is_delivered=True)
    [(path, headers, body)] = Hook.got
    assert (path, headers["Content-Type"]) == ("/200/x?token=1", "application/json")
    assert json.loads(body) == MESSAGE
    expected = hmac.new(b"s3cret", body, hashlib.sha256).hexdigest()
    assert headers["Atoll-Signature"] == f"sha256={expected}"


def test_a_webhook_that_fails_is_explained_and_no_redirect_followed(hook: str, tmp_path: Path) -> None:
    moved = posted(f"{hook}/307")
    assert not moved.is_delivered
    assert "redirects to 127.0.0.9:1, which is not followed" in moved.problem
    gone = posted(f"{hook}/404")
    assert gone.problem == "the webhook responds with 404 Not Found: no such hook"
    assert "new webhook" in gone.mend
    assert len(Hook.got) == 2
    assert "cannot be read" in posted(hook, str(tmp_path / "none")).problem
    assert "no TLS with the webhook" in posted(hook.replace("http:", "https:")).problem
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        where = f"http://127.0.0.1:{closed.getsockname()[1]}"
        assert posted(where).problem == "the webhook accepts no connection"


class Mailbox:
    """Keeps what comes; refuses the recipient nobody@."""

    def __init__(self) -> None:
        self.got: list[Any] = []

    async def handle_RCPT(self, _server, _session, envelope, address, _options) -> str:  # noqa: N802
        if address.startswith("nobody@"):
            return "550 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope) -> str:  # noqa: N802
        self.got.append(envelope)
        return "250 OK"


def certificate(folder: Path) -> ssl.SSLContext:
    """A server's context; its certificate, for 127.0.0.1, is in ``folder``."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name([])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(1))
        .not_valid_after(now + timedelta(1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=True)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    (folder / "cert.pem").write_bytes(made.public_bytes(serialization.Encoding.PEM))
    (folder / "key.pem").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    return context


def password_is_right(_server, _session, _envelope, _mechanism, data) -> AuthResult:
    is_right = data.password.decode() in ("s3cret", "süß €")
    return AuthResult(success=is_right, handled=is_right)


@pytest.fixture
def mailbox(tmp_path: Path) -> Iterator[tuple[Mailbox, dict[str, Any]]]:
    """A mail server that wants STARTTLS and a password, and the settings for it."""
    box = Mailbox()
    server = Controller(
        box,
        "127.0.0.1",
        0,
        tls_context=certificate(tmp_path),
        require_starttls=True,
        auth_required=True,
        authenticator=password_is_right,
    )
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        server.port = free.getsockname()[1]
    (tmp_path / "password").write_text("s3cret\n")
    server.start()
    yield (
        box,
        {
            "mail_server": f"127.0.0.1:{server.port}",
            "mail_security": "starttls",
            "mail_user": "atoll",
            "mail_password_file": str(tmp_path / "password"),
            "mail_from": "atoll@example.com",
            "mail_to": ["ops@example.com", "more@example.com"],
        },
    )
    server.stop()


def test_a_mail_is_plain_text_whatever_its_texts_contain(
    mailbox: tuple[Mailbox, dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    box, settings = mailbox
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))
    assert deliver(DeliveryRequest("mail", settings, MESSAGE)) == DeliveryResult(is_delivered=True)
    [envelope] = box.got
    assert envelope.rcpt_tos == ["ops@example.com", "more@example.com"]
    mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
    assert mail["Subject"] == "berlin: a Bcc: x@y.z [2Jß"
    assert (mail["Bcc"], mail["Message-ID"]) == (None, "<12ab@example.com>")
    assert mail.get_content_type() == "text/plain"
    assert mail.get_content().splitlines()[-2:] == [".", "Try: this"]


def test_a_password_may_have_any_letters(
    mailbox: tuple[Mailbox, dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = DeliveryRequest("mail", mailbox[1], MESSAGE)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))
    (tmp_path / "password").write_bytes("süß €\n".encode())
    assert deliver(order) == DeliveryResult(is_delivered=True)
    (tmp_path / "password").write_bytes("süßer\n".encode())
    assert "refuses the password: 535" in deliver(order).problem


def test_what_the_mail_server_refuses_is_explained(
    mailbox: tuple[Mailbox, dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    box, settings = mailbox

    def told(**changes: Any) -> DeliveryResult:
        return deliver(DeliveryRequest("mail", {**settings, **changes}, MESSAGE))

    assert "certificate of the mail server is not trusted" in told().problem
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert.pem"))
    assert "no TLS with the mail server" in told(mail_security="tls").problem
    assert told(mail_security="none", mail_user="").problem.startswith("the mail server refuses the sender: 530")
    (tmp_path / "wrong").write_text("wrong")
    assert "refuses the password: 535" in told(mail_password_file=str(tmp_path / "wrong")).problem
    nobody = told(mail_to=["nobody@example.com"])
    assert (nobody.is_delivered, nobody.problem) == (False, "the mail server refuses every recipient: 550 no such user")
    some = told(mail_to=["nobody@example.com", "ops@example.com"])
    assert (some.is_delivered, some.problem) == (True, "the mail server refuses nobody@example.com")
    assert len(box.got) == 1

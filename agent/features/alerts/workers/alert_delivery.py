"""Sends one message to the operator, by webhook or e-mail, in a process of its own.

So neither a slow server nor a name that does not resolve can hold up the site, which ends the process when it takes too
long. It reads a ``DeliveryRequest`` as JSON from standard input and prints a ``DeliveryResult``. It connects only to
the server that the operator has named, directly or through the order's proxy, and follows no redirect.

Sources: RFC 5321 and RFC 3207 (SMTP, STARTTLS), RFC 3834, section 5 (``Auto-Submitted``), RFC 2104 (HMAC).
"""

import base64
import hashlib
import hmac
import json
import os
import re
import smtplib
import socket
import ssl
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from email.message import EmailMessage
from email.utils import formatdate
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from agent.config.field_validators import is_loopback, split_host_port, webhook_url
from agent.drivers.network.http_proxy import Proxy, ProxyRefused
from agent.drivers.system.clock import wall_s
from agent.features.alerts.workers import alert_formats
from agent.foundation.errors import UsageError
from agent.foundation.secret_redaction import redacted
from agent.foundation.text_file_encoding import decode_text

TIMEOUT_S: Final = 10.0
"""For each answer of the server."""
SECRET_BYTES_MAX: Final = 4096
REPLY_CHARS_MAX: Final = 200
"""What is shown of a server's answer."""
REPLY_BYTES_MAX: Final = 4096
TITLE_CHARS_MAX: Final = 150
SIGNED_IN: Final = 235
"""SMTP's answer to the right password."""
READ_AGAIN: Final = "a changed file is read with the next message"
_BEHIND_PROXY: Final = "behind a proxy, set use_proxy in [alerts]"
_REJECTIONS: Final = (400, 413, 422)
"""The HTTP statuses that object to a request's content."""
_PERMANENT: Final = 500
"""SMTP's codes for a lasting refusal begin here."""
_MENDS: Final = {
    400: "check the receiver's format and key",
    **dict.fromkeys((401, 403, 404, 410), "correct its address or key, or make a new webhook there"),
    429: "nothing: it is sent again later",
}


@dataclass(frozen=True, slots=True)
class DeliveryRequest:
    """What to send, and how."""

    channel: str
    """``mail``, ``webhook`` or ``receiver NAME``."""
    settings: Mapping[str, Any]
    """The mail settings that ``daemon.delivery`` passes on, or the fields of a ``ReceiverSection``."""
    message: alert_formats.Message
    events: Sequence[Mapping[str, Any]] = ()
    """The fields of each ``alert_formats.Event``."""
    proxy: Mapping[str, Any] | None = None
    """The fields of a ``Proxy``; None for a direct connection."""


@dataclass(frozen=True, slots=True)
class DeliveryResult:
    """Whether the server has taken the message, and what was wrong."""

    is_delivered: bool
    problem: str = ""
    mend: str = ""
    retry_after_s: float = 0.0
    """The pause that the server asks for."""
    is_rejected: bool = False
    """The server objects to this message, and may take others."""


def deliver(order: DeliveryRequest) -> DeliveryResult:
    """Send a message; never raises for what a server, the network or a file does."""
    try:
        return _mail(order) if order.channel == "mail" else _post(order)
    except smtplib.SMTPException as error:
        return _refused_mail(error)
    except (OSError, HTTPException, _Unreadable) as error:
        return DeliveryResult(False, *_explained(error, _name(order)))


def _connect(order: DeliveryRequest, host: str, port: int) -> socket.socket:
    if order.proxy is None or not (proxy := Proxy(**order.proxy)).is_for(host):
        return socket.create_connection((host, port), TIMEOUT_S)
    connection = proxy.connect(host, port, TIMEOUT_S)
    connection.settimeout(TIMEOUT_S)
    return connection


def _name(order: DeliveryRequest) -> str:
    return "mail server" if order.channel == "mail" else order.channel


def _explained(error: Exception, name: str) -> tuple[str, str]:
    """What went wrong, and what helps."""
    match error:
        case _Unreadable():
            why, mend = str(error), error.mend
        case ProxyRefused():
            # For these statuses, the error's own text gives advice about other sites.
            is_about_host = error.status == HTTPStatus.FORBIDDEN or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR
            why = f"the proxy responds with {error.status} for the {name}" if is_about_host else str(error)
            mend = "the proxy must allow CONNECT to its host and port; list a local host in [network] no_proxy"
        case ssl.SSLCertVerificationError():
            why = f"the certificate of the {name} is not trusted: {error.verify_message}"
            mend = (
                "name the server as its certificate does, or add its authority to those of this"
                " machine (update-ca-certificates)"
            )
        case ssl.SSLError():
            why = f"no TLS with the {name}: {error.reason or error}"
            mend = "does it use TLS at this port? See https:// in the webhook, and mail_tls"
        case socket.gaierror():
            why = f"the name of the {name} does not resolve: {error.strerror}"
            mend = (
                f"check the name in [alerts], and this machine's name servers (resolvectl query NAME); {_BEHIND_PROXY}"
            )
        case TimeoutError():
            why = f"the {name} does not respond within {TIMEOUT_S:.0f} s"
            mend = f"check its address and port in [alerts], and whether a firewall blocks them; {_BEHIND_PROXY}"
        case ConnectionRefusedError():
            why, mend = f"the {name} accepts no connection", "does it run, and at this port?"
        case _:
            why, mend = f"the {name} broke off: {_one_line(error)}", "look at its log"
    return why, mend


class _Unreadable(Exception):
    """A file or variable with a secret cannot be used."""

    def __init__(self, why: str, mend: str = f"let the agent's user read it; {READ_AGAIN}") -> None:
        super().__init__(why)
        self.mend = mend


def _secret(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            found = decode_text(file.read(SECRET_BYTES_MAX), path).strip()
    except OSError as error:
        raise _Unreadable(f"{path} cannot be read: {error.strerror}") from None
    except UsageError as error:
        raise _Unreadable(error.what) from None
    if not found:
        raise _Unreadable(f"{path} is empty")
    return found


def _one_line(text: object) -> str:
    """One line of printable text."""
    shown = "".join(char if char.isprintable() else " " for char in str(text))
    return " ".join(shown.split())[:REPLY_CHARS_MAX]


# --- webhook -------------------------------------------------------------------------------------
def _post(order: DeliveryRequest) -> DeliveryResult:
    settings, form = order.settings, order.settings["format"]
    key = _secret_of(settings, "key")
    default = alert_formats.PAGERDUTY_URL if form == "pagerduty" else ""
    given = _secret_of(settings, "url") or settings["url"] or default
    url = alert_formats.address(form, _checked_url(given, settings, has_key=bool(key)))
    headers = {"Content-Type": "application/json", "User-Agent": alert_formats.user_agent(form)}
    if form == "alertmanager" and key:
        headers["Authorization"] = _authorization(settings["user"], key)
    host, target = url.hostname or "", (url.path or "/") + (f"?{url.query}" if url.query else "")
    connection = (
        HTTPSConnection(host, url.port, timeout=TIMEOUT_S, context=ssl.create_default_context())
        if url.scheme == "https"
        else HTTPConnection(host, url.port, timeout=TIMEOUT_S)
    )
    # ``set_tunnel`` would not explain why a proxy refuses.
    connection._create_connection = lambda address, *_: _connect(order, *address)  # type: ignore[attr-defined]  # noqa: SLF001
    events = [alert_formats.Event(**event) for event in order.events]
    with closing(connection):
        for content in alert_formats.bodies(form, order.message, events, key, wall_s()):
            body = json.dumps(content, ensure_ascii=form == "atoll").encode()
            if form == "atoll" and key:
                digest = hmac.new(key.encode(), body, hashlib.sha256).hexdigest()
                headers["Atoll-Signature"] = f"sha256={digest}"
            connection.request("POST", target, body, headers)
            response = connection.getresponse()
            reply = response.read(REPLY_BYTES_MAX).decode(errors="replace")
            if response.status // 100 != 2:  # noqa: PLR2004 - success
                # An error page may repeat the address or the key.
                secrets = (key, url.query, "" if form == "alertmanager" else url.path)
                return _refused_post(response, redacted(reply, secrets), host, _name(order))
            if not response.isclosed():
                connection.close()  # more of the answer is under way; the next request connects again
    return DeliveryResult(True)


def _secret_of(settings: Mapping[str, Any], what: str) -> str:
    """The receiver's ``url`` or ``key``, from its file or variable; empty if it has neither."""
    if file := settings[f"{what}_file"]:
        return _secret(file)
    variable = settings[f"{what}_variable"]
    found = os.environ.get(variable, "").strip()
    if variable and not found:
        raise _Unreadable(
            f"the agent has no environment variable {variable}",
            "set it for the service (systemctl edit atoll), and restart that",
        )
    return found


def _checked_url(given: str, settings: Mapping[str, Any], *, has_key: bool) -> SplitResult:
    form = settings["format"]
    where = settings["url_file"] or settings["url_variable"] or "url"
    mend = f"correct {where}; {READ_AGAIN}"
    if problem := webhook_url(given):
        raise _Unreadable(f"the text in {where} {problem}", mend)
    url = urlsplit(given)
    sends_secret = form != "atoll" and (has_key or form != "alertmanager")
    if sends_secret and url.scheme != "https" and not is_loopback(url.hostname or ""):
        raise _Unreadable(f"the address in {where} lacks https://, so a secret would be sent unencrypted", mend)
    return url


def _authorization(user: str, key: str) -> str:
    if user:
        return f"Basic {base64.b64encode(f'{user}:{key}'.encode()).decode()}"
    if not (key.isascii() and key.isprintable()):
        raise _Unreadable("the token is not one line of ASCII", f"correct it; {READ_AGAIN}")
    return f"Bearer {key}"


def _refused_post(response: HTTPResponse, reply: str, host: str, name: str) -> DeliveryResult:
    status = response.status
    if status // 100 == 3:  # noqa: PLR2004 - redirects
        where = urlsplit(response.headers.get("Location", "")).netloc or host
        return DeliveryResult(
            False,
            f"the {name} redirects to {_one_line(where)}, which is not followed ({status})",
            "if that is right, write the address there into [alerts]",
        )
    wait = re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", response.headers.get("Retry-After", ""))
    return DeliveryResult(
        False,
        f"the {name} responds with {status} {_one_line(response.reason)}: {_one_line(reply) or 'nothing more'}",
        _MENDS.get(status, "look at its log"),
        float(wait[0]) if wait else 0.0,
        is_rejected=status in _REJECTIONS,
    )


# --- e-mail --------------------------------------------------------------------------------------
def _mail(order: DeliveryRequest) -> DeliveryResult:
    settings, context = order.settings, ssl.create_default_context()
    host, port = split_host_port(settings["mail_server"]) or ("", 0)
    user = settings["mail_user"]
    password = _secret(settings["mail_password_file"]) if user else ""
    security = settings["mail_security"]

    class Client(smtplib.SMTP):
        def _get_socket(self, *_: object) -> socket.socket:
            connection = _connect(order, host, port)
            return context.wrap_socket(connection, server_hostname=host) if security == "tls" else connection

    with Client(host, port) as server:
        if security == "starttls":
            server.starttls(context=context)
        if user:
            _sign_in(server, user, password)
        mail = _composed(order.message, settings["mail_from"], settings["mail_to"])
        refused = server.send_message(mail, settings["mail_from"], list(settings["mail_to"]))
    if refused:  # other recipients have got the message, so it is not sent again
        return DeliveryResult(True, f"the mail server refuses {', '.join(refused)}", "check mail_to in [alerts]")
    return DeliveryResult(True)


def _sign_in(server: smtplib.SMTP, user: str, password: str) -> None:
    if (user + password).isascii():
        server.login(user, password)
        return
    # smtplib sends only ASCII; the mechanism PLAIN takes UTF-8.
    server.ehlo_or_helo_if_needed()
    if "PLAIN" not in server.esmtp_features.get("auth", "").upper().split():
        raise smtplib.SMTPAuthenticationError(504, "without AUTH PLAIN it must be ASCII")
    credentials = base64.b64encode(f"\0{user}\0{password}".encode()).decode()
    code, reply = server.docmd("AUTH", f"PLAIN {credentials}")
    if code != SIGNED_IN:
        raise smtplib.SMTPAuthenticationError(code, reply)


def _composed(message: Mapping[str, Any], sender: str, to: list[str]) -> EmailMessage:
    mail = EmailMessage()
    title = _one_line(message["title"])
    mail["Subject"] = title if len(title) <= TITLE_CHARS_MAX else f"{title[:TITLE_CHARS_MAX]}..."
    mail["From"], mail["To"] = sender, ", ".join(to)
    mail["Date"] = formatdate(message["at"])
    mail["Message-ID"] = f"<{message['id']}@{sender.rpartition('@')[2]}>"
    mail["Auto-Submitted"] = "auto-generated"
    text = "".join(char if char.isprintable() or char == "\n" else " " for char in message["text"])
    mail.set_content(f"{text}\n")
    return mail


def _refused_mail(error: smtplib.SMTPException) -> DeliveryResult:
    match error:
        case smtplib.SMTPAuthenticationError():
            why, mend = ("refuses the password", f"check mail_user and the file with the password; {READ_AGAIN}")
        case smtplib.SMTPNotSupportedError():
            why, mend = ("lacks what the settings ask for", 'set mail_tls = "tls" if it uses TLS from the start')
        case smtplib.SMTPSenderRefused():
            why, mend = "refuses the sender", "set mail_from to an address that it accepts"
        case smtplib.SMTPRecipientsRefused():
            why, mend = ("refuses every recipient", "check mail_to; some servers want mail_user and a password first")
        case _:
            why, mend = ("does not take the mail", "check mail_server and mail_tls, and look at its log")
    is_rejected = isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= _PERMANENT
    return DeliveryResult(False, f"the mail server {why}: {_server_reply(error)}", mend, is_rejected=is_rejected)


def _server_reply(error: smtplib.SMTPException) -> str:
    match error:
        case smtplib.SMTPRecipientsRefused(recipients=dict() as refused) if refused:
            code, text = next(iter(refused.values()))
        case smtplib.SMTPResponseException(smtp_code=code, smtp_error=text):
            pass
        case _:
            return _one_line(error)
    return _one_line(f"{code} {text.decode(errors='replace') if isinstance(text, bytes) else text}")


def main() -> None:
    """Carry out the order from standard input."""
    outcome = deliver(DeliveryRequest(**json.load(sys.stdin)))
    sys.stdout.write(json.dumps(asdict(outcome)))


if __name__ == "__main__":
    main()

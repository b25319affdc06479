"""The section ``[alerts]``."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from agent.config.field_validators import (
    IS_NAME,
    IS_VARIABLE,
    IsHostPort,
    absolute_path,
    basic_user,
    is_loopback,
    mail_address,
    receiver_url,
    split_host_port,
    webhook_url,
)
from agent.config.sections.pasted_secrets import always, token_in_receiver_url
from agent.foundation.setting_declaration import DELEGATED, FILE_ONLY, named_tables, setting
from agent.foundation.toml_reading import Between, Each, Keys, LengthLimit, Problem
from agent.wire.limits import ALERT_RECEIVERS_MAX

SMTPS_PORT = 465
"""For TLS from the start (RFC 8314, section 3.3)."""


@dataclass(frozen=True, slots=True)
class ReceiverSection:
    """A service that gets each alert in its own form; see docs/operate/alerts.md."""

    format: Literal["atoll", "slack", "teams", "discord", "pagerduty", "alertmanager"] = setting("atoll", DELEGATED)
    """`slack`, `teams`, `discord`, `pagerduty`, `alertmanager`, or `atoll`: the JSON of `alerts.webhook`. Teams accepts
    a message before its workflow runs, so if no card appears, look at the workflow's run history."""

    url: Annotated[str, receiver_url] = setting("", DELEGATED, holds_secret=token_in_receiver_url, is_private=True)
    """Address of Alertmanager, or of a webhook if it is no secret. For `pagerduty` only if it is not
    `https://events.pagerduty.com/v2/enqueue`."""

    url_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/chat.url")
    """File with the address, instead of `url`. It is read for each message."""

    url_variable: Annotated[str, IS_VARIABLE] = setting("", FILE_ONLY)
    """Environment variable of the agent with the address, instead of a file."""

    key_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/chat.key")
    """File with PagerDuty's integration key, Alertmanager's password or bearer token, or the secret for
    `Atoll-Signature`. It is read for each message."""

    key_variable: Annotated[str, IS_VARIABLE] = setting("", FILE_ONLY)
    """Environment variable of the agent with the key, instead of a file."""

    user: Annotated[str, LengthLimit(256), basic_user] = setting("", DELEGATED)
    """User name at Alertmanager (Basic authentication). Empty: a key is sent as a bearer token."""


@dataclass(frozen=True, slots=True)
class AlertsSection:
    """Alerts when something is wrong here or another site is gone, and when that is resolved."""

    webhook: Annotated[str | None, webhook_url] = setting(
        None,
        FILE_ONLY,
        is_live=True,
        example="https://chat.example.com/hooks/abc",
        holds_secret=always,
        is_private=True,
    )
    """Address that gets each message as a POST with JSON. Redirects are not followed."""

    webhook_secret_file: Annotated[Path | None, absolute_path] = setting(
        None, DELEGATED, is_live=True, example="/etc/atoll/webhook.secret"
    )
    """File with a secret. If set, the header `Atoll-Signature: sha256=...` carries the HMAC of the body in
    hexadecimal."""

    mail_to: Annotated[tuple[str, ...], LengthLimit(32), Each(mail_address)] = setting((), DELEGATED, is_live=True)
    """E-mail addresses that get each message."""

    mail_from: Annotated[str | None, mail_address] = setting(None, DELEGATED, is_live=True, example="atoll@example.com")
    """Sender of the mails. Unset: `mail_user` if it is an address, else the first recipient."""

    mail_server: Annotated[str | None, IsHostPort("mail.example.com:587")] = setting(
        None, DELEGATED, is_live=True, example="mail.example.com:587"
    )
    """SMTP server that sends the mails."""

    mail_tls: Literal["auto", "tls", "starttls", "none"] = setting("auto", DELEGATED, is_live=True)
    """`auto`: TLS from the start at port 465, none on loopback, else STARTTLS. The server's certificate must be valid
    for its name."""

    mail_user: Annotated[str, LengthLimit(256)] = setting("", DELEGATED, is_live=True)
    """User name at the mail server. Empty: no login."""

    mail_password_file: Annotated[Path | None, absolute_path] = setting(
        None, DELEGATED, is_live=True, example="/etc/atoll/mail.password"
    )
    """File with the password of `mail_user`."""

    use_proxy: bool = setting(False, DELEGATED, is_live=True)
    """Whether webhooks, receivers and mail go through `network.proxy`, if that is set. Hosts in `network.no_proxy`
    never do. The proxy must allow CONNECT even for `http://` addresses; many allow only port 443."""

    after_s: Annotated[float, Between(0.0, 86_400.0)] = setting(60.0, DELEGATED, is_live=True)
    """How long a problem must last before an alert is sent, and be gone before it counts as resolved, seconds."""

    receivers: Annotated[Mapping[str, ReceiverSection], LengthLimit(ALERT_RECEIVERS_MAX), Keys(IS_NAME)] = named_tables(
        example="chat", is_live=True
    )

    @property
    def is_on(self) -> bool:
        """Whether anybody gets messages."""
        return bool(self.webhook or self.mail_to or self.receivers)

    @property
    def mail_security(self) -> Literal["tls", "starttls", "none"]:
        """``mail_tls``, with ``auto`` decided."""
        if self.mail_tls != "auto":
            return self.mail_tls
        host, port = split_host_port(self.mail_server or "") or ("", 0)
        if port == SMTPS_PORT:
            return "tls"
        return "none" if is_loopback(host) else "starttls"


def problems_of_alerts(alerts: AlertsSection) -> Iterator[Problem]:
    """Yield the problems of keys that do not fit together."""
    for key, needed in (
        ("webhook_secret_file", "webhook"),
        ("mail_to", "mail_server"),
        ("mail_user", "mail_password_file"),
    ):
        if getattr(alerts, key) and not getattr(alerts, needed):
            yield Problem(("alerts", key), f"alerts.{key} needs alerts.{needed} as well")
    for name, receiver in alerts.receivers.items():
        for text in _problems_of_receiver(receiver):
            yield Problem(("alerts", "receivers", name), f"alerts.receivers.{name} {text}")
    host, _ = split_host_port(alerts.mail_server or "") or ("", 0)
    if alerts.mail_password_file and alerts.mail_security == "none" and not is_loopback(host):
        yield Problem(
            ("alerts", "mail_tls"),
            "alerts.mail_tls is none, so the password would be sent unencrypted: use starttls or tls",
        )


def _problems_of_receiver(receiver: ReceiverSection) -> Iterator[str]:
    form = receiver.format
    urls = [key for key in ("url", "url_file", "url_variable") if getattr(receiver, key)]
    keys = [key for key in ("key_file", "key_variable") if getattr(receiver, key)]
    for given in (urls, keys):
        if len(given) > 1:
            yield f"has {' and '.join(given)}; keep one"
    if form in ("slack", "teams", "discord"):
        if receiver.url or not urls:
            yield "needs url_file or url_variable, and no url: the address of such a webhook is a secret"
        if keys:
            yield f"has {keys[0]}, but the format {form} takes no key"
    elif form == "pagerduty":
        if not keys:
            yield "needs the integration key, in key_file or key_variable"
    elif not urls:
        yield "needs url, url_file or url_variable"
    if receiver.user and not (form == "alertmanager" and keys):
        yield "has a user, which only the format alertmanager takes, with its password as the key"

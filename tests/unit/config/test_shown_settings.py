"""Others see a site's settings without its secrets and without where its data are."""

import json
from dataclasses import dataclass

from agent.config.read import parse
from agent.config.shown_settings import keys_with_values, shown_settings
from agent.foundation.secret_redaction import HIDDEN
from agent.foundation.setting_declaration import FILE_ONLY, setting

TEXT = """
[site]
state_dir = "/home/jane/atoll"
[datasets.scans]
path = "/srv/clinic/ward-7"
query = "select * from patients"
[upstreams.big]
url = "http://127.0.0.1:11434/v1"
key_file = "/etc/atoll/big.key"
"""


@dataclass(frozen=True)
class AlertPart:
    webhooks: tuple[str, ...] = setting(("https://hooks.example.org/ab",), FILE_ONLY)
    mail_password: str = setting("hunter2", FILE_ONLY)
    webhook_timeout_s: float = setting(5.0, FILE_ONLY)


def test_texts_of_keys_with_secrets_are_hidden():
    shown = {"webhooks": HIDDEN, "mail_password": HIDDEN, "webhook_timeout_s": 5.0}
    assert shown_settings(AlertPart()) == shown
    hidden = [value for _, value, is_hidden in keys_with_values(AlertPart()) if is_hidden]
    assert hidden == [("https://hooks.example.org/ab",), "hunter2"]


def test_settings_are_shown_without_paths_of_data():
    shown = shown_settings(parse(TEXT))
    assert shown["listen"]["http_port"] == 8000
    assert shown["upstreams"]["big"]["url"] == "http://127.0.0.1:11434/v1"
    assert shown["datasets"]["scans"]["path"] == HIDDEN
    text = json.dumps(shown)
    assert not any(word in text for word in ("jane", "clinic", "patients"))

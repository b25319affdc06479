"""No form of secret that Atoll handles passes, and what an operator needs stays."""

import pytest

from agent.foundation.secret_redaction import HIDDEN, redacted
from agent.logic.serving.token_authentication import mint

PEM = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIKp3\n-----END PRIVATE KEY-----"


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        (f"read {PEM} from disk", "MC4CAQAw"),
        (f"cut off: {PEM[:40]}", "MC4C"),
        ("join with atoll1.q83vEjRWeJCrze8SNFZ4kA", "q83v"),
        ("enrol with atollkey1.q83vEjRWeJCrze8SNFZ4kA", "q83v"),
        (f"token {mint(b's' * 32)[0]} is unknown", mint(b"s" * 32)[0][6:20]),
        ("Authorization: Bearer abc.DEF-123", "abc.DEF"),
        ('{"api_key": "plain words 7"}', "plain words"),
        ("smtp_password=hunter2 host=mail", "hunter2"),
        ("passphrase: correct-horse", "correct-horse"),
        ("server said: Incorrect API key provided: sk-proj-ab12cd34ef56", "ab12cd"),
        ("https://user:pw4711@example.org/v1", "pw4711"),
        ("rtsp://viewer:p@ss#w0rd^!@camera/sub failed", "w0rd"),
        ("http://viewer:pa/ss7@camera/video failed", "ss7"),
        ("http://jane@example.org:pa/ss7@camera/video failed", "ss7"),
        ("rtsp://camera/live?user=a&pwd=x7y", "x7y"),
        ("rtsp://camera?t=x7y", "x7y"),
        ("'rtsps://camera:7441/aB3dE5?enableSrtp'", "aB3dE5"),
        ("POST https://example.org/hook?token=abc failed", "abc"),
        ("POST https://hooks.example.org/services/T0/B0/a1b2c3d4e5f6a7b8c9d0e1f2", "a1b2c3"),
        ("mail to jane.doe@example.org failed", "jane"),
        ("cannot read /home/jane/scans/7.png", "jane"),
    ],
)
def test_secrets_are_hidden(text, secret):
    assert secret in text
    assert secret not in redacted(text)


@pytest.mark.parametrize(
    "text",
    [
        "request 5f1a2b3c-77 for double:1: 503 after 12 ms: the model worker ended",
        "the server http://127.0.0.1:11434/v1 does not answer",
        "write one such as rtsp://HOST/PATH there",
        "atoll_control_loop_lag_seconds_bucket is late",
        "site paris (FR) is ready; see /var/lib/atoll/identity",
        "blob 3fa94c5d77f0aa12bb34cc56dd78ee90 is damaged",
    ],
)
def test_other_texts_stay_as_they_are(text):
    assert redacted(text) == text


def test_known_values_are_hidden_in_their_percent_encoded_form():
    assert redacted("sent p%40ss%23w0rd%5E%21", ["p@ss#w0rd^!"]) == f"sent {HIDDEN}"


def test_known_values_are_hidden_whatever_they_look_like():
    assert redacted("he said open sesame", ["open sesame", "he"]) == f"he said {HIDDEN}"

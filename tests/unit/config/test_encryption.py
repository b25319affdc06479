"""A site starts beyond loopback only with TLS, or with its operator's word."""

import pytest

from agent.config.encryption import find_unencrypted, require_encryption
from agent.config.read import parse
from agent.foundation.errors import ConfigError

TLS = 'listen.http_certificate = "/c.pem"\nlisten.http_key = "/k.pem"\n'


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('listen.http_host = "0.0.0.0"', "listen.http_host"),
        ('listen.http_host = "192.0.2.7"\nlisten.http_tokens = "never"', "listen.http_host"),
        ('listen.http_host = "::"\nlisten.public_url = "https://a.example"', "listen.http_host"),
        (f'{TLS}listen.public_url = "http://a.example"', "listen.public_url"),
        ('page.url = "http://ops.example/atoll/"', "page.url"),
    ],
)
def test_plain_http_beyond_loopback_is_read_but_needs_the_operators_word(text: str, key: str) -> None:
    settings = parse(text)
    with pytest.raises(ConfigError, match="unencrypted") as refused:
        require_encryption(settings)
    assert (key in refused.value.why, "plain_http = true" in refused.value.mend) == (True, True)
    assert find_unencrypted(parse(f"{text}\nlisten.plain_http = true")) is None


@pytest.mark.parametrize(
    "text",
    [
        "",
        f'{TLS}listen.http_host = "0.0.0.0"',
        'listen.public_url = "https://a.example"',
        'listen.http_host = "::1"\npage.url = "http://localhost:8080/"',
    ],
)
def test_tls_and_loopback_need_no_word(text: str) -> None:
    assert find_unencrypted(parse(text)) is None

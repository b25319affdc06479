import pytest

from agent.config.proxy_settings import proxy_of
from agent.config.read import parse
from agent.drivers.network.http_proxy import Proxy
from agent.foundation.errors import ConfigError


def network(text):
    return parse(f"[network]\n{text}").network


def with_password(file):
    return network(f'proxy = "http://[fd00::1]:8080/"\nproxy_user = "u"\nproxy_password_file = "{file}"')


def test_the_environment_names_no_proxy(monkeypatch):
    monkeypatch.setenv("https_proxy", "http://proxy.example.com:3128")
    assert proxy_of(network("")) is None


def test_the_password_is_the_first_line_of_its_file(tmp_path):
    (tmp_path / "password").write_text("sésame: ouvre\r\n", "utf-16")
    assert proxy_of(with_password(tmp_path / "password")) == Proxy("fd00::1", 8080, "u", "sésame: ouvre")


@pytest.mark.parametrize(("content", "why"), [(None, "No such file"), ("\n", "empty"), ("x" * 5000, "more than")])
def test_a_password_that_cannot_be_read_is_an_error(tmp_path, content, why):
    if content is not None:
        (tmp_path / "password").write_text(content)
    with pytest.raises(ConfigError, match=f"{why}.*proxy_password_file"):
        proxy_of(with_password(tmp_path / "password"))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('proxy = "http://u:sesame@proxy:3128"', "set proxy_user and proxy_password_file"),
        ('proxy = "proxy:3128"', "such as http://"),
        ('proxy = "http://proxy/wpad.dat"', "such as http://"),
        ('proxy = "socks5://proxy:1080"', "SOCKS or TLS are not supported"),
        ('proxy = "http://proxy"\nproxy_user = "u:sesame"', "without ':'"),
        ('proxy_user = "u"', "needs network.proxy as"),
        ('no_proxy = ["a.example,b.example"]', "must be one name"),
    ],
)
def test_wrong_settings_are_refused_without_repeating_a_password(text, problem):
    with pytest.raises(ConfigError, match=problem) as refused:
        network(text)
    assert "sesame" not in str(refused.value)

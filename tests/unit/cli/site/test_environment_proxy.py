import pytest

from agent.cli.site.environment_proxy import environment_proxy
from agent.drivers.network.http_proxy import Proxy
from agent.foundation.errors import UsageError


@pytest.mark.parametrize(
    ("environment", "proxy"),
    [
        ({"http_proxy": "http://a:1", "https_proxy": ""}, None),
        ({"ALL_PROXY": "http://a:1", "HTTPS_PROXY": "b:2"}, Proxy("b", 2)),
        ({"all_proxy": "http://[fd00::1]/"}, Proxy("fd00::1", 80)),
        ({"https_proxy": "http://CORP%5Cshop:p%40ss:w@rd@a:1"}, Proxy("a", 1, "CORP\\shop", "p@ss:w@rd")),
        (
            {"https_proxy": "a:1", "NO_PROXY": ".corp, 10.0.0.0/8,<local>,wiki:8080,"},
            Proxy("a", 1, no_proxy=(".corp", "10.0.0.0/8")),
        ),
    ],
)
def test_the_usual_variables_name_the_proxy(environment, proxy):
    assert environment_proxy(environment) == proxy


@pytest.mark.parametrize(
    "value",
    [
        "u:sesame@a:1",
        "https://u:sesame@a:1",
        "socks5://u:sesame@a:1",
        "http://u:sesame@a:port",
        "http://u:sesame%0A@a:1",
    ],
)
def test_a_proxy_that_cannot_be_used_is_named_without_its_password(value):
    with pytest.raises(UsageError, match=r"\$all_proxy") as refused:
        environment_proxy({"all_proxy": value})
    assert "sesame" not in str(refused.value)

"""Sources and sinks in a site's file and in fleet settings."""

import pytest

from agent.config.layers import parse_own, refusal_of
from agent.config.read import parse
from agent.foundation.errors import ConfigError
from tests.settings_documents import settings

CAMERA = 'url = "rtsp://camera/sub"'
OWN = parse_own('fleet = {delegate = ["sources", "sinks"], paths = ["/srv"]}\nsources.own.url = "/srv/own"')


@pytest.mark.parametrize("section", ["sources", "sinks"])
@pytest.mark.parametrize(
    "url", ["http://u:s3cret@host/a", "http://u:1/s3cret@host", "ftp://host/s3cret", "http://[s3cret", "s3cret.mp4"]
)
def test_a_wrong_address_is_refused_without_being_repeated(section, url):
    with pytest.raises(ConfigError, match=f"{section}.a.url") as raised:
        parse(f'{section}.a.url = "{url}"')
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ("lines.a = [[400, 0], [400, 360]]", "shares of the image"),
        ("lines.a = [0.5, 0.5]", "shares of the image"),
        ("lines.a = [[nan, 0], [1, 1]]", "shares of the image"),
        ("lines.a = [[1, 1], [1, 1]]", "two different ends"),
        ("zones.a = [[0, 0], [1, 1]]", "corners"),
        ("crop = [0, 0, 640, 360]", "shares of the image"),
        ("crop = [0.5, 0, 0.5, 1]", "left, top, right, bottom"),
        ("rotate = 45", "0, 90, 180 or 270"),
        ('aspect_ratio = "16:0"', '"16:9"'),
        ("motion_masks.clock = [[0, 0], [1, 1]]", "corners"),
        ('url_file = "/a"', "either url or url_file"),
        ('[sinks.a]\nurl = "https://host/a"\npublic = true', "needs jurisdiction"),
    ],
)
def test_wrong_keys_are_explained(keys, told):
    with pytest.raises(ConfigError, match=told):
        parse(f"[sources.door]\n{CAMERA}\n{keys}")


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        (f'{CAMERA}, password_file = "/etc/shadow"', "not within its [fleet] paths"),
        ('url = "/etc"', "not within its [fleet] paths"),
        ('url = " /etc"', "not within its [fleet] paths"),
        ('url = "/srv/../etc"', "without '..'"),
        ('url = "/srv/own/today"', "its own file uses it"),
        (f'{CAMERA}, residency = ["US"]', "only in a site's own file"),
        ('url = "rtsp://camera/sub?pwd=1"', "holds a secret"),
    ],
)
def test_a_document_can_neither_name_any_file_nor_let_frames_leave(keys, why):
    assert why in refusal_of(OWN, settings(f"sources.door = {{{keys}}}"))


@pytest.mark.parametrize(
    "text",
    [
        'sources.a.url = "rtsp://camera/cam/realmonitor?channel=1&subtype=1"',
        'sources.a.url = "rtsp://camera:554/Streaming/Channels/102"',
        'sources.a = {url = "/srv/uploads", lines.b = [[0, 0], [1, 1]]}',
        'sinks.a = {url = "mqtt://broker/atoll/{site}", user = "a", password_file = "/srv/a"}',
    ],
)
def test_a_document_sets_sources_and_sinks_only_where_they_are_delegated(text):
    assert refusal_of(OWN, settings(text)) == ""
    assert "does not delegate" in refusal_of(parse_own(""), settings(text))


@pytest.mark.parametrize("section", ["sources", "sinks"])
@pytest.mark.parametrize("topic", ["home/kitchen/celsius", "devices/3f2b8c1e-77aa-4c0d-9e55-0a1b2c3d4e5f/up"])
def test_a_topic_is_not_taken_for_a_secret(section, topic):
    assert refusal_of(OWN, settings(f'{section}.a.url = "mqtt://broker/{topic}"')) == ""


@pytest.mark.parametrize("topic", ["", "/", "/pump+", "/pumps/#/bar", "/pumps#"])
def test_a_topic_that_no_broker_takes_is_refused(topic):
    with pytest.raises(ConfigError, match="must end with a topic"):
        parse(f'sources.a.url = "mqtt://broker{topic}"')


@pytest.mark.parametrize("topic", ["#", "/a", "+/+/#", "v3/app%40ttn/devices/+/up"])
def test_a_topic_may_have_wildcards(topic):
    assert parse(f'sources.a.url = "mqtt://broker/{topic}"').sources

"""``[sources]`` and ``[sinks]``: where the streams of this site read, and where their events go.

No message repeats an address, because it may hold a token.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal
from urllib.parse import urlsplit

from agent.config.field_validators import IS_JURISDICTION, IS_NAME, absolute_path, is_host
from agent.config.sections.maintenance import is_time_zone
from agent.config.sections.pasted_secrets import token_in_camera_url, token_in_url
from agent.config.sections.strictness import is_turned_off, is_withdrawn
from agent.features.streams.settings.sensor_fields import (
    FIELDS_MAX,
    MAPPING_KEYS,
    TOPIC_FILTER,
    message_path,
    sensor_fields,
)
from agent.features.streams.settings.sink_addresses import sink_url, topic_of
from agent.foundation.setting_declaration import DELEGATED, FILE_ONLY, NamedTables, NamesPath, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit, Problem

if TYPE_CHECKING:
    from agent.features.streams.logic.source_spec import Framing, SourceSpec

SOURCES_MAX = 128
"""Each camera has processes of its own."""
SINKS_MAX = 32
"""Each has a connection of its own."""
SHAPES_MAX = 32
CORNERS_MAX = 64
"""Every track is compared with every edge of every line and zone, in each frame."""
ASPECT_RATIO_MAX = 10
"""Wider than any panoramic camera."""
SOURCE_SCHEMES = ("rtsp", "rtsps", "http", "https", "mqtt", "mqtts")
SINK_SCHEMES = ("mqtt", "mqtts", "http", "https")


def _address_problem(text: str, schemes: tuple[str, ...], otherwise: str = "") -> str | None:
    wrong = f"must be {otherwise}an address that begins with {', '.join(f'{scheme}://' for scheme in schemes)}"
    if "@" in text:  # not only in the host part, which a password with / or # would end
        return "has an @; give a login as user and password_file, or in url_file, and write any other @ as %40"
    try:
        parts = urlsplit(text)
        is_address = parts.scheme in schemes and is_host(parts.hostname or "") and parts.port != 0
    except ValueError:
        return wrong
    return None if is_address and text.isprintable() and text == text.strip() else wrong


def _source_url(text: str) -> str | None:
    if text.startswith("/") and "\0" not in text:
        return absolute_path(Path(text))
    if text.startswith(("mqtt://", "mqtts://")) and not TOPIC_FILTER.fullmatch(topic_of(text)):
        return "must end with a topic, in which + stands for one whole level and a final # for all further ones"
    return _address_problem(text, SOURCE_SCHEMES, "an absolute path, or ") if text else None


def _client_id(text: str) -> str | None:
    is_plain = text.isprintable() and not {"{", "}"} & {*text.replace("{site}", "")}
    return None if is_plain else "must be printable text, and its only placeholder is {site}"


def _status_topic(text: str) -> str | None:
    return "must be a topic without + and #" if {"+", "#"} & {*text} else _client_id(text)


def _sink_url(text: str) -> str | None:
    return _address_problem(text, SINK_SCHEMES) or sink_url(text) if text else None


@dataclass(frozen=True, slots=True)
class _Shapes:
    """Named lists of points, each ``[x, y]`` in shares of the picture."""

    points_min: int
    points_max: int
    form: str

    def __call__(self, shapes: Mapping[str, Any]) -> str | None:
        for name, points in shapes.items():
            if problem := IS_NAME(name):
                return f"has a name that {problem}"
            if not isinstance(points, list) or not all(map(_is_point, points)):
                return f"has a wrong point in {name!r}; write [[x, y], ...] in shares of the image, from 0 to 1"
            if len({tuple(point) for point in points}) < self.points_min or len(points) > self.points_max:
                return f"has the wrong number of points in {name!r}; {self.form}"
        return None


def _is_point(value: object) -> bool:
    match value:
        case [int() | float() as x, int() | float() as y]:
            return 0 <= x <= 1 and 0 <= y <= 1
        case _:
            return False


def _are_sides(sides: Mapping[str, Any]) -> str | None:
    is_valid = all(not IS_NAME(line) and side in ("left", "right", "up", "down") for line, side in sides.items())
    return None if is_valid else 'must give the name of each line one of "left", "right", "up" and "down"'


def _are_stays(stays: Mapping[str, Any]) -> str | None:
    is_valid = all(not IS_NAME(zone) and type(stay) in (int, float) and stay > 0 for zone, stay in stays.items())
    return None if is_valid else "must give the name of each zone a number of seconds above 0"


def _aspect_ratio(text: str) -> str | None:
    sides = re.fullmatch(r"([1-9]\d{0,3}):([1-9]\d{0,3})", text)
    is_valid = sides and 1 / ASPECT_RATIO_MAX <= int(sides[1]) / int(sides[2]) <= ASPECT_RATIO_MAX
    return None if is_valid or not text else 'must be the shape of an image in whole numbers, such as "16:9"'


def _rotation(degrees: int) -> str | None:
    return None if degrees in (0, 90, 180, 270) else "must be 0, 90, 180 or 270"


def _crop(edges: tuple[float, ...]) -> str | None:
    match edges:
        case (left, top, right, bottom) if 0 <= left < right <= 1 and 0 <= top < bottom <= 1:
            return None
        case _:
            return "must be [left, top, right, bottom] in shares of the image, from 0 to 1" if edges else None


_ARE_MASKS = _Shapes(3, CORNERS_MAX, f"a mask has 3 to {CORNERS_MAX} different corners")
_ARE_LINES = _Shapes(2, 2, "a line has two different ends")
_ARE_ZONES = _Shapes(3, CORNERS_MAX, f"a zone has 3 to {CORNERS_MAX} different corners")


@dataclass(frozen=True, slots=True)
class SourceSection(NamesPath):
    """A camera, video file, directory or sensor that streams may read."""

    url: Annotated[str, LengthLimit(2048), _source_url] = setting(
        "", DELEGATED, holds_secret=token_in_camera_url, is_private=True, is_source=True
    )
    """`rtsp://HOST/PATH`, `http://HOST/PATH` (MJPEG, FLV or snapshots) or `mqtt://HOST/TOPIC`, each also with TLS; or
    the path of a video file, a directory of images or a device such as `/dev/video0`."""

    url_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/door.url")
    """File with the whole address, instead of `url`, if the address holds a token."""

    user: Annotated[str, LengthLimit(256)] = setting("", DELEGATED)
    """User name at the camera or broker."""

    password_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/door.password")
    """File with the password of `user`."""

    ca_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/cameras.pem")
    """PEM file of the authority that signed the server's certificate, if the system does not know it; or of a
    camera's own certificate, which is then trusted whatever its name and dates."""

    aspect_ratio: Annotated[str, _aspect_ratio] = setting("", DELEGATED)
    """True shape of a camera's squeezed image before `rotate`, such as `"16:9"`. Empty: as the video says."""

    rotate: Annotated[int, _rotation] = setting(0, DELEGATED)
    """Degrees by which the image is turned clockwise: 0, 90, 180 or 270."""

    crop: Annotated[tuple[float, ...], LengthLimit(4), _crop] = setting((), DELEGATED)
    """The part of the turned image that is used, as left, top, right and bottom in shares: `[0.5, 0, 1, 1]`. Lines,
    zones, masks and boxes are in shares of this part."""

    width_max: Annotated[int | None, Between(32, 4096)] = setting(None, DELEGATED, example=960)
    """Pixels to which a wider image is scaled down after `crop`, for models that do not state their size."""

    motion_masks: Annotated[dict[str, Any], LengthLimit(SHAPES_MAX), _ARE_MASKS] = setting({}, DELEGATED)
    """Areas in which a change is no motion, by their corners: `{ clock = [[0, 0], [0.3, 0], [0.3, 0.1], [0, 0.1]] }`.
    The model still sees them."""

    lines: Annotated[dict[str, Any], LengthLimit(SHAPES_MAX), _ARE_LINES] = setting({}, DELEGATED)
    """Lines whose crossings are events, in shares of the image from its top left corner: `{ entrance = [[0.6, 0.1],
    [0.6, 1.0]] }`."""

    zones: Annotated[dict[str, Any], LengthLimit(SHAPES_MAX), _ARE_ZONES] = setting({}, DELEGATED)
    """Zones that things enter and leave, by their corners: `{ till = [[0, 0], [0.5, 0], [0.5, 1]] }`."""

    inside: Annotated[dict[str, Any], LengthLimit(SHAPES_MAX), _are_sides] = setting({}, DELEGATED)
    """Where the inside of each line is in the image, `left`, `right`, `up` or `down`: `{ entrance = "left" }`.
    Otherwise it is `right`, or `down` for a flat line."""

    stay_s_max: Annotated[dict[str, Any], LengthLimit(SHAPES_MAX), _are_stays] = setting({}, DELEGATED)
    """Seconds in a zone after which an object causes the event `overstayed`: `{ till = 120 }`."""

    empty_at_hour: Annotated[int, Between(0, 23)] = setting(0, DELEGATED)
    """Local hour at which nobody is inside its lines, so that their occupancy begins again at 0."""

    residency: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_JURISDICTION)] = setting((), FILE_ONLY)
    """Jurisdictions in which other sites may analyse its frames or readings, such as `["DE"]`. Empty: they stay at
    this site, except for what `[remote_access]` shows."""

    fields: Annotated[dict[str, Any], LengthLimit(FIELDS_MAX), sensor_fields] = setting({}, DELEGATED, is_private=True)
    """The values of a sensor's row, by their paths in a message (JMESPath): `{ watts = "ENERGY.Power" }`. A table in
    place of a path has `path`, `topic`, `scale` and `on_change`. Empty: each message is a row."""

    device: Annotated[str, message_path] = setting("", DELEGATED)
    """Path of the device's key in a message, or a level of the topic such as `topic[1]`. Empty: the topic."""

    time: Annotated[str, message_path] = setting("", DELEGATED)
    """Path of the device's own time in a message. Empty: a reading's time is its arrival."""

    time_zone: Annotated[str, LengthLimit(64), is_time_zone] = setting("", DELEGATED)
    """Time zone of devices and files whose time has none, such as `Europe/Berlin`.
    For files, the default is `maintenance.time_zone`, or else the machine's."""

    rows: Annotated[str, message_path] = setting("", DELEGATED)
    """Path of the list in a message that holds several readings, such as `metrics`."""

    stale_after_s: Annotated[float | None, Between(0, 366 * 86_400)] = setting(None, DELEGATED, example=60.0)
    """Seconds for which a field's last value may fill a gap or a joined row. Unset: `silent_after_s`."""

    silent_after_s: Annotated[float | None, Between(1, 366 * 86_400)] = setting(None, DELEGATED, example=600.0)
    """Seconds without a reading or a new file after which an MQTT topic, one of its devices, or a watched directory is
    reported as silent. Unset: 600 for MQTT, and never for a directory."""

    expected_devices: Annotated[tuple[str, ...], LengthLimit(1024), Each(LengthLimit(256))] = setting(
        (), DELEGATED, is_private=True
    )
    """The devices whose silence is reported, by key or topic. Empty: all that have sent."""

    normal_answers: Annotated[tuple[str, ...], LengthLimit(64), Each(LengthLimit(200))] = setting((), DELEGATED)
    """The classes that mean a device is healthy, such as `["ok"]`. The web UI shows any other class as an alarm. Empty:
    the `silence` of the dataset that collects the stream's model."""

    file_time: Literal["auto", "metadata", "changed"] = setting("auto", DELEGATED)
    """What determines when a file in a watched directory was recorded. `auto` tries its name, its `metadata`, and then
    the time when it was last `changed`; the others begin further down that list."""

    client_id: Annotated[str, LengthLimit(128), _client_id] = setting("", DELEGATED)
    """Client id at the broker, which may hold `{site}`. Empty: a random one, which the source keeps."""

    certificate_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/pumps.pem")
    """PEM file with a client certificate, if the broker asks for one."""

    key_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/pumps.key")
    """PEM file with the key of `certificate_file`."""

    def spec(self, name: str, site: str = "", **more: Any) -> "SourceSpec":
        """Return what opens this source; ``more``: the fields that a stream decides."""
        from agent.features.streams.logic.source_spec import SILENT_AFTER_S, SourceSpec  # noqa: PLC0415 - only where a source is read

        more["file_time"] = self.file_time
        more |= {"client_id": self.client_id.replace("{site}", site), "expected_devices": self.expected_devices}
        more["framing"] = self.framing
        mapping = {key: value for key in MAPPING_KEYS if (value := getattr(self, key)) is not None}
        more |= {"silent_after_s": self.silent_after_s or SILENT_AFTER_S, "file_age_s_max": self.silent_after_s}
        more["mapping"] = {"stale_after_s": more["silent_after_s"]} | mapping
        files: dict[str, Any] = {
            key: str(getattr(self, key) or "")
            for key in ("url_file", "password_file", "ca_file", "certificate_file", "key_file")
        }
        return SourceSpec(name, self.url, self.user, **(files | more))

    @property
    def framing(self) -> "Framing":
        """How the decoder shapes the picture."""
        from agent.features.streams.logic.source_spec import Framing  # noqa: PLC0415 - only where a source is read

        width, height = map(int, (self.aspect_ratio or "0:1").split(":"))
        masks = tuple(tuple((float(x), float(y)) for x, y in corners) for corners in self.motion_masks.values())
        return Framing(width / height, self.rotate, tuple(map(float, self.crop)), self.width_max or 0, masks)

    @property
    def path(self) -> Path | None:
        """The file, folder or device; None for an address in the network."""
        return Path(self.url) if self.url.startswith("/") else None


@dataclass(frozen=True, slots=True)
class SinkSection:
    """An MQTT topic or a webhook that gets the events of streams."""

    url: Annotated[str, LengthLimit(2048), _sink_url] = setting(
        "", DELEGATED, holds_secret=token_in_url, is_private=True
    )
    """`mqtt://HOST/TOPIC`, `mqtts://HOST/TOPIC`, or a webhook's `https://` or `http://` address. A topic may hold
    `{site}`, `{stream}` and `{source}`."""

    url_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop.url")
    """File with the whole address, instead of `url`, if the address holds a token."""

    user: Annotated[str, LengthLimit(256)] = setting("", DELEGATED)
    """User name at the broker or server."""

    password_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop.password")
    """File with the password of `user`."""

    secret_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop.secret")
    """File with the secret that signs the requests to a webhook."""

    ca_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop-ca.pem")
    """PEM file of the authority that signed the server's certificate, if the system does not know it."""

    certificate_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop.pem")
    """PEM file with a client certificate, if the server asks for one."""

    key_file: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/shop.key")
    """PEM file with the key of `certificate_file`."""

    public: bool = setting(False, DELEGATED, stricter=is_turned_off)
    """Allow an address that is neither on this machine nor in a private network."""

    jurisdiction: Annotated[str | None, IS_JURISDICTION] = setting(None, DELEGATED, example="DE")
    """Where the sink is; a source's `residency` must allow it. A public sink needs it."""

    client_id: Annotated[str, LengthLimit(128), _client_id] = setting("", DELEGATED)
    """Client id at the broker, which may hold `{site}`. Empty: a random one."""

    in_flight_max: Annotated[int | None, Between(1, 100)] = setting(None, DELEGATED, example=20)
    """Events that may be on their way to an MQTT broker at the same time. More are faster over a long distance, but a
    broker that limits the rate may then take them out of order. Unset: one, or as many as give 80 events a second."""

    status_topic: Annotated[str | None, LengthLimit(256), _status_topic] = setting(
        None, DELEGATED, example="shops/{site}/status"
    )
    """The MQTT topic under which retained messages say whether the site, its sources and their devices are alive.
    Unset: `atoll-status/{site}`, if the broker allows it. Empty: none."""

    status_events: bool = setting(False, DELEGATED)
    """Also send each change of a source's status as an event, which is how a webhook learns of it."""


_NEEDS = (("key_file", "certificate_file"), ("public", "jurisdiction"))


SOURCES = NamedTables(SOURCES_MAX, example="door", is_live=True, stricter=is_withdrawn)
SINKS = NamedTables(SINKS_MAX, example="shop", is_live=True, stricter=is_withdrawn)


def problems_of_sinks_and_sources(
    sinks: Mapping[str, SinkSection], sources: Mapping[str, SourceSection]
) -> Iterator[Problem]:
    """Yield the keys that do not fit together."""
    yield from problems_of_endpoints("sources", sources)
    yield from problems_of_endpoints("sinks", sinks)
    yield from problems_of_brokers(sources, sinks)


def problems_of_endpoints(section: str, parts: Mapping[str, SourceSection | SinkSection]) -> Iterator[Problem]:
    """Yield the keys of sources or sinks that do not fit together."""
    for name, part in parts.items():
        if bool(part.url) == bool(part.url_file):
            yield Problem((section, name), f"{section}.{name} needs either url or url_file")
        for key, needed in _NEEDS:
            if getattr(part, key, None) and not getattr(part, needed):
                yield Problem((section, name, key), f"{section}.{name}.{key} needs {needed} as well")


def problems_of_brokers(sources: Mapping[str, SourceSection], sinks: Mapping[str, SinkSection]) -> Iterator[Problem]:
    """Yield the keys for brokers that would have no effect, and client ids that would disconnect each other."""
    owners: dict[object, str] = {}
    for section, parts, own_key in (("sources", sources, "certificate_file"), ("sinks", sinks, "status_topic")):
        for name, part in parts.items():
            table = f"{section}.{name}"
            if part.url and not part.url.lower().startswith("mqtt"):
                for key in ("client_id", own_key, *MAPPING_KEYS):
                    if key != "time_zone" and getattr(part, key, None):
                        yield Problem((section, name, key), f"{table}.{key} is only for MQTT brokers")
            elif part.client_id:
                owner = owners.setdefault((part.url_file or urlsplit(part.url).netloc, part.client_id), table)
                if owner != table:
                    text = f"{table} needs another client_id than {owner}: a broker allows one connection for each"
                    yield Problem((section, name, "client_id"), text)

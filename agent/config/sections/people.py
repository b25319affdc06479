"""The web UI and who signs in to it, logins from other machines, who sees pictures, and who reviews code."""

from typing import Annotated, Literal

from agent.config.field_validators import (
    IS_GROUP_ROLE,
    IS_HEADER,
    IS_NAME,
    IS_NAME_OR_STAR,
    host_name,
    host_with_any_port,
    is_loopback,
    map_place,
    named_keys,
    page_url,
    read_named_keys,
    read_place,
    trusted_network,
)
from agent.config.sections.pasted_secrets import token_in_url
from agent.config.sections.strictness import allows_fewer
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit

PEOPLE_MAX = 64
"""In a list of keys; all are compared at each use."""
PLACES_MAX = 1000
"""More towns than a map shows apart."""


class PageSection(Struct):
    """The web UI for operators."""

    host: Annotated[str, host_name] = setting("127.0.0.1", DELEGATED)
    """Address of the web UI. If it is not loopback, the UI uses TLS with `listen.http_certificate`, and admins sign in
    with their key. `atoll ui` opens it on this machine in any case."""

    port: Annotated[int, Between(1, 65_535)] = setting(8003, DELEGATED)
    """TCP port of the web UI. `atoll ui` picks another one if it is in use."""

    places: Annotated[tuple[str, ...], LengthLimit(PLACES_MAX), Each(map_place)] = setting((), ANY_ADMIN, is_live=True)
    """Where regions or sites are on the map, latitude and longitude in degrees: `["north=53.55,9.99",
    "shop-7=48.14,11.58"]`. Others are shown in their country. Set it at the site that serves the UI."""

    viewers: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), named_keys] = setting(
        (), DELEGATED, is_live=True, stricter=allows_fewer
    )
    """People who may sign in to look, and change nothing: `["dana=PUBLIC"]`, with the 64 hex digits that
    `atoll admin key` prints."""

    url: Annotated[str, page_url] = setting("", DELEGATED, holds_secret=token_in_url)
    """Address that browsers open if a reverse proxy serves the UI, such as `https://ops.example.org/atoll/`. The UI
    then listens from the start."""

    proxies: Annotated[tuple[str, ...], LengthLimit(16), Each(trusted_network)] = setting((), DELEGATED)
    """Addresses or networks of reverse proxies that may say who is signed in."""

    proxy_account: Annotated[str, LengthLimit(256)] = setting("", DELEGATED)
    """Name or id of the Unix user that such a proxy runs as, if it is on this machine."""

    user_header: Annotated[str, IS_HEADER] = setting("", DELEGATED)
    """Header in which the proxy names the person, such as `X-Forwarded-User`."""

    groups_header: Annotated[str, IS_HEADER] = setting("", DELEGATED)
    """Header in which the proxy lists the person's groups. The proxy must replace both headers in every request."""

    groups_separator: Literal["", ",", ", ", "|", ";"] = setting("", DELEGATED)
    """What the proxy puts between two groups. Empty: a vertical bar in authentik's headers, and otherwise a comma.
    Write `", "` if it puts a blank after each comma. With `","`, a group named `Sales, platform` stays one group."""

    roles: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), Each(IS_GROUP_ROLE)] = setting(
        (), DELEGATED, is_live=True
    )
    """Roles of these groups: `["platform=admin", "security=reviewer", "staff=viewer", "nurses=labeller"]`. A person
    without a role is asked for a key. People sign out at the proxy."""

    @property
    def viewers_by_key(self) -> dict[bytes, str]:
        """``viewers``: names by raw public key."""
        return read_named_keys(self.viewers)

    @property
    def known_groups_separator(self) -> str:
        """``groups_separator``, or else that of the only proxy that uses this header; empty if others use it too."""
        header = self.groups_header.lower()
        usual = "|" if header.startswith("x-authentik-") else "," if header == "x-auth-request-groups" else ""
        return self.groups_separator or usual

    @property
    def is_local(self) -> bool:
        """Whether only browsers of this machine can open it."""
        return is_loopback(self.host)

    @property
    def places_by_name(self) -> dict[str, tuple[float, float]]:
        """``places``: latitude and longitude by name."""
        return dict(filter(None, map(read_place, self.places)))


class LoginSection(Struct):
    """Commands from machines that are not sites, such as laptops and pipelines; see docs/operate/login.md."""

    host: Annotated[str | None, host_name] = setting(None, DELEGATED, example="0.0.0.0")  # noqa: S104 - an example
    """Address at which this site takes them, over TLS with its own certificate. Without it, the site takes none."""

    port: Annotated[int, Between(1, 65_535)] = setting(8004, DELEGATED)
    """TCP port for them."""

    announce: Annotated[str | None, host_with_any_port] = setting(None, DELEGATED, example="hub.example.org")
    """The name or address that invitations give, with a port if that differs. By default `host`, or the address that
    other sites use if `host` stands for every address."""


class ReviewSection(Struct):
    """Whose signatures count as this site's approval of the code of jobs and models.

    See docs/compliance/approvals.md.
    """

    reviewers: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), named_keys] = setting((), DELEGATED, is_live=True)
    """The reviewers, such as `["alice=PUBLIC"]`, with the 64 hex digits that `atoll admin key` or `atoll reviewer list`
    prints. They sign with `atoll code approve DIGEST --fleet`."""

    needed: Annotated[int, Between(1, PEOPLE_MAX)] = setting(1, DELEGATED, is_live=True)
    """How many of them must sign."""

    @property
    def reviewers_by_key(self) -> dict[bytes, str]:
        """``reviewers``: names by raw public key."""
        return read_named_keys(self.reviewers)


def stricter_review(old: ReviewSection, new: ReviewSection) -> bool:
    """Whether more signatures are needed, or a reviewer is gone."""
    return new.needed > old.needed or not old.reviewers_by_key.keys() <= new.reviewers_by_key.keys()


_Names = Annotated[tuple[str, ...], LengthLimit(256), Each(IS_NAME_OR_STAR)]


def is_listed(name: str, names: tuple[str, ...]) -> bool:
    """Whether a list of sources or data sets includes this one."""
    return name in names or "*" in names


class RemoteAccessSection(Struct):
    """What people may see and do here from the web UI of another site; see docs/streams/web-ui.md."""

    sites: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = setting((), FILE_ONLY, is_live=True)
    """The sites whose web UI has this access, such as `["hub"]`. This site trusts them to say who is signed in. A
    `residency` must allow their jurisdiction too."""

    sources: _Names = setting((), FILE_ONLY, is_live=True)
    """The sources whose images or latest readings, events and snapshots admins see there, and on which they draw lines
    and zones. `["*"]`: all."""

    datasets: _Names = setting((), FILE_ONLY, is_live=True)
    """The datasets whose samples admins and labellers see and label there. `["*"]`: all without a minimum privacy
    level."""


class SnapshotsSection(Struct):
    """Small images of the events of streams, which admins see in the web UI."""

    sources: _Names = setting((), FILE_ONLY, is_live=True)
    """The sources whose events keep a snapshot at this site. `["*"]`: all. Removing one deletes its snapshots."""

    keep_hours: Annotated[float, Between(0.01, 168)] = setting(24.0, FILE_ONLY, is_live=True)
    """Hours after which a snapshot is deleted."""

    disk_mib: Annotated[int, Between(1, 2048)] = setting(256, FILE_ONLY, is_live=True)
    """Size of all snapshots, MiB. Beyond it, the oldest are deleted. On a nearly full disk, none are taken."""

"""Where a site listens, and how it finds and reaches others."""

from pathlib import Path
from typing import Annotated, Literal

from agent.config.field_validators import (
    IS_JURISDICTION,
    IsHostPort,
    absolute_path,
    basic_user,
    daily_hours,
    host_name,
    host_with_any_port,
    is_loopback,
    network_interface,
    proxy_exception,
    proxy_url,
    url_for_clients,
)
from agent.config.sections.pasted_secrets import token_in_url
from agent.config.sections.strictness import allows_fewer, later_in
from agent.drivers.network.virtual_interfaces import BRIDGES
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, AtLeast, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.wire.limits import ADDRESSES_MAX, PUBLIC_URL_CHARS_MAX, RELAY_PLACE_CHARS_MAX, RELAY_PLACES_MAX

NO_PROXY_MAX = 256
"""Each is compared at every new connection; companies list some dozens."""


class ListenSection(Struct):
    """The addresses and ports of this site."""

    http_host: Annotated[str, host_name] = setting("127.0.0.1", DELEGATED)
    """Address for applications (Open Inference Protocol). If it is not loopback, they need tokens (`http_tokens`),
    and the site starts only with `http_certificate` or `plain_http`."""

    http_tokens: Literal["auto", "always", "never"] = setting(
        "auto", DELEGATED, is_live=True, stricter=later_in("never", "auto", "always"), harmless=("always",)
    )
    """Whether applications need a token (`atoll app token create`) for HTTP, gRPC and metrics. `auto`: from the
    first application or token on, if `http_host` is not loopback, if `public_url` is set, and for requests with a
    proxy's headers. `never`: anyone who can reach the port may use it, and no application's limits apply to them. A
    token that is sent is always checked; `/v2/health` needs none."""

    http_certificate: Annotated[Path | None, absolute_path] = setting(
        None, DELEGATED, example="/etc/atoll/tls/fullchain.pem"
    )
    """PEM file with the certificate of the applications' ports and its intermediate certificates. With it and
    `http_key`, HTTP, gRPC and metrics use TLS. Read again when it changes. (The cluster's certificates are for sites
    only.)"""

    http_key: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, example="/etc/atoll/tls/key.pem")
    """PEM file of the key of `http_certificate`, without a passphrase: RSA or ECDSA, since gRPC does not support
    Ed25519."""

    http_port: Annotated[int, Between(1, 65_535)] = setting(8000, DELEGATED)
    """TCP port for applications."""

    http_names: Annotated[tuple[str, ...], LengthLimit(16), Each(host_name)] = setting((), DELEGATED)
    """Names that browsers and programs may use for this machine, besides its addresses and local names. Requests for
    other names are refused (against DNS rebinding)."""

    public_url: Annotated[str | None, LengthLimit(PUBLIC_URL_CHARS_MAX), url_for_clients] = setting(
        None, DELEGATED, example="https://berlin.ai.example.org", holds_secret=token_in_url
    )
    """Address at which clients outside the sites reach `http_port` of this site, directly or through a proxy. All sites
    list it for the applications that may use this one. Its host counts as one of `http_names`."""

    grpc_port: Annotated[int, Between(0, 65_535)] = setting(8001, DELEGATED)
    """TCP port for applications that use gRPC, at `http_host`. 0: no gRPC."""

    metrics_port: Annotated[int, Between(0, 65_535)] = setting(8002, DELEGATED)
    """TCP port for `/metrics` (Prometheus), at `http_host`; `http_port` serves them too. 0: no extra port."""

    mesh_host: Annotated[str, host_name] = setting("auto", DELEGATED)
    """Address at which other sites reach this one. `auto`: listen at every address, and announce the current address of
    the interface with the default route (never one in discovery.deny_interfaces). An address of this machine is the
    only one that the site listens at. Any other address or name, such as the public address of a cloud machine, is
    announced while it listens at every address. Strangers get no response at either port: calls need a certificate of
    the cluster, gossip a key."""

    mesh_port: Annotated[int, Between(1, 65_535)] = setting(7411, DELEGATED)
    """Gossip (UDP) and control calls (TCP, TLS). The systemd unit lets the main process bind a port below 1024. Its
    children inherit that privilege only if another port is below 1024 too."""

    data_port: Annotated[int, Between(1, 65_535)] = setting(7412, DELEGATED)
    """Inference and blobs between sites (TCP, TLS)."""

    announce: Annotated[tuple[str, ...], LengthLimit(ADDRESSES_MAX), Each(host_with_any_port)] = setting((), DELEGATED)
    """Up to four names or addresses at which other sites reach this one, if they differ from the machine's own: in a
    cloud, or behind a forwarded port. For example `["hub.example.org"]` or `["203.0.113.7:443", "[2001:db8::7]:7411"]`;
    without a port, `mesh_port`. Others look a name up at every attempt, so its address may change."""

    plain_http: bool = setting(False, DELEGATED)
    """Allow tokens and data to cross a network unencrypted: at an `http_host` beyond loopback without
    `http_certificate`, or at a `public_url` or `page.url` with `http://`. For a network that is protected otherwise, as
    by a VPN or a service mesh."""

    @property
    def is_local(self) -> bool:
        """Whether only programs of this machine can be applications."""
        return is_loopback(self.http_host) and self.public_url is None  # a proxy may connect over loopback

    @property
    def is_token_required(self) -> bool:
        """Whether requests need a token even while there are no applications."""
        return self.http_tokens == "always" or (self.http_tokens == "auto" and not self.is_local)


class NetworkSection(Struct):
    """How this site reaches others through firewalls, proxies and relays."""

    inbound: bool = setting(True, DELEGATED)
    """false: listen at no port for other sites. They reach this one over connections that it opens."""

    proxy: Annotated[str | None, proxy_url] = setting(None, DELEGATED, example="http://proxy.example.com:3128")
    """HTTP proxy (CONNECT) for all connections to other sites. The agent ignores `https_proxy` in its environment;
    `atoll join` tries it if nothing else works, and then sets this. Deployments in the web UI follow `HTTPS_PROXY`
    instead: set it in a drop-in of the unit, or with a password in an `EnvironmentFile` that only root can read."""

    proxy_user: Annotated[str | None, LengthLimit(256), basic_user] = setting(None, DELEGATED, example="shop-17")
    """User name at the proxy (Basic authentication)."""

    proxy_password_file: Annotated[Path | None, absolute_path] = setting(
        None, DELEGATED, example="/etc/atoll/proxy.password"
    )
    """File with that user's password, readable by the agent's user. Read when the agent starts."""

    no_proxy: Annotated[tuple[str, ...], LengthLimit(NO_PROXY_MAX), Each(proxy_exception)] = setting((), DELEGATED)
    """What is reached without the proxy: names with all names below them (`example.com`), addresses, networks
    (`10.0.0.0/8`), or `*`. Loopback always is."""

    relay_in: Annotated[
        tuple[str, ...], LengthLimit(RELAY_PLACES_MAX), Each(IS_JURISDICTION), Each(LengthLimit(RELAY_PLACE_CHARS_MAX))
    ] = setting((), DELEGATED, is_live=True, stricter=allows_fewer)
    """Jurisdictions or groups, besides this site's own, whose relays may carry its encrypted traffic. Both sites of a
    connection must allow it, unless the relay is in the jurisdiction of one of them."""


class RelaySection(Struct):
    """What this site does for sites behind NAT, which others cannot call. A site on a metered link never relays."""

    enabled: bool = setting(True, ANY_ADMIN)
    """Whether it is a home relay for such sites, and relays connections between members."""

    sites_max: Annotated[int, Between(1, 2000)] = setting(500, ANY_ADMIN)
    """Most relay clients at a time; further ones are refused and choose another."""

    bytes_per_s: Annotated[int, AtLeast(0, high=1 << 40)] = setting(0, ANY_ADMIN)
    """Bytes a second that it relays in all, shared equally among the sites that send. 0: no limit."""


class DiscoverySection(Struct):
    """How other sites are found. All methods are tried at once."""

    mdns: bool = setting(True, ANY_ADMIN)
    """Announce and browse by multicast DNS on the local networks."""

    interfaces: Annotated[tuple[str, ...], LengthLimit(16), Each(network_interface)] = setting((), DELEGATED)
    """The network interfaces used for multicast DNS: names (`eth0`), patterns (`eth*`) or addresses. Empty: all that
    are not denied. Interfaces that appear later count too."""

    deny_interfaces: Annotated[tuple[str, ...], LengthLimit(32), Each(network_interface)] = setting(BRIDGES, DELEGATED)
    """Interfaces that are never used for multicast DNS or announced, in the same notation; this overrides `interfaces`.
    Default: bridges of containers and virtual machines."""

    seeds: Annotated[tuple[str, ...], LengthLimit(64), Each(IsHostPort())] = setting((), DELEGATED)
    """Addresses of other sites (`host:port`, with their mesh port) that are always tried, besides those of known
    sites."""


class MembershipSection(Struct):
    """The network links between the sites."""

    link: Literal["auto", "lan", "wan", "metered"] = setting("auto", ANY_ADMIN)
    """`auto`: this site measures its round trips, and probes sites outside its LAN less often; `lan`: it probes all at
    the pace of a LAN; `wan`: nearly as often, with longer timeouts; `metered`: this site pays for its traffic, so it
    exchanges little while it idles, and others notice within a minute that it is gone. Timeouts grow on a slow link
    except with `lan`."""

    transfers: Annotated[str, daily_hours] = setting("22:00-06:00", ANY_ADMIN)
    """If `link` is `metered`: the hours, in local time, in which this site trains and fetches models and upgrades.
    `atoll model load NAME` fetches one immediately. Empty: at any time."""

    monthly_allowance_mb: Annotated[int, Between(0, 1_000_000_000)] = setting(0, ANY_ADMIN, is_live=True)
    """Traffic with other sites that this site can afford in a calendar month, sent plus received, MB. It sends an alert
    at 80 % and at 100 %, and goes on working. 0: no allowance. Months are those of UTC, and sites in the same building
    count too. A crash loses the count of the last second, and up to 20 kB more."""

    expected_sites: Annotated[int, Between(1, 10_000)] = setting(16, ANY_ADMIN)
    """Has no effect: timeouts follow the number of members."""

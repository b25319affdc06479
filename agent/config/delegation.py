"""Who may set each setting: any admin, an admin to whom the site has delegated it, or only the site's own file.

Every key is in one of four tables. One that is in none can be set only by the file, and a test fails for it. In a
table with a free name, such as ``[datasets.mnist]``, ``*`` stands for that name.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_origin
from urllib.parse import urlsplit

from agent.config.settings import FleetPart, SiteSettings
from agent.foundation.secret_redaction import redacted
from agent.foundation.toml_reading import KeyPath, Problem, keys_of

ANY = "*"


def _keys(by_section: Mapping[str, str]) -> frozenset[str]:
    return frozenset(f"{name}.{key}" for name, keys in by_section.items() for key in keys.split())


OPEN = _keys(
    {
        "relay": "enabled sites_max bytes_per_s",
        "discovery": "mdns",
        "membership": "link transfers expected_sites",
        "serving": "request_bytes_max slots threads threads_per_run fuse_operators workers server_name batch_rows_max"
        " batch_delay_ms batch_preferred queue_max_s text_max_s text_memory_bytes shares "
        "sessions_bytes blob_bytes_per_s"
        " gpu_memory_bytes worker_memory_bytes",
        "serving.code": "processes memory_mib log_mib",
        "serving.llama_server": "requests",
        "storage": "blob_bytes_max blob_reserve_bytes unnamed_blob_s outbox_mib",
        "training": "enabled threads memory_bytes kept_warm_s",
        "training.code": "minutes memory_mib disk_mib log_mib threads",
        "hardware": "power_supply_w power_budget_w",
        "page": "places",
        "tracing": "share",
    }
)
"""No value of these gives anybody more access to data than the default does."""

PROTECTING = _keys(
    {
        # Data, and the code that may see them.
        "datasets.*": "path query holdout code jobs residency models statistics trees",
        "datasets.*.privacy": "secure_sum sites_min epsilon_total delta against_code colluders",
        "sources.*": "url url_file user password_file ca_file lines zones silent_after_s",
        "serving.code": "allowed",
        "review": "reviewers needed",
        # How much may leave in an update; what the sandbox lets code use; how long jobs can be audited.
        "training.code": "update_mib processes",
        "training": "gpu jobs_kept",
        # Batches that may mix the requests of several callers; arguments of a program; bytes of requests in the log.
        "serving": "batch_models",
        "serving.llama_server": "options",
        "log": "level",
        # A profile allows training, and limits heat.
        "hardware": "profile profiles_dir",
        # Who can connect to the site.
        "listen": "http_host http_tokens http_certificate http_key http_port http_names grpc_port "
        "metrics_port mesh_host"
        " mesh_port data_port announce",
        "page": "host port viewers url proxies proxy_account user_header groups_header roles",
        # Where the site connects to, and what it sends there.
        "network": "inbound proxy proxy_user proxy_password_file no_proxy relay_in",
        "discovery": "interfaces deny_interfaces seeds",
        "upstreams.*": "url key_file requests public more_urls",
        "sinks.*": "url url_file user password_file secret_file ca_file certificate_file key_file public jurisdiction",
        "tracing": "collector",
        "alerts": "webhook_secret_file mail_to mail_from mail_server mail_tls mail_user mail_password_file after_s",
        "alerts.receivers.*": "format url url_file key_file user",
    }
)
"""Documents may set these only where the site's file delegates them."""

HARMLESS: Mapping[str, tuple[str, ...]] = {
    "serving.code.allowed": ("none",),
    "listen.http_tokens": ("always",),
    "log.level": ("info", "warning", "error"),
}
"""Values of protecting keys that loosen nothing, and so need no delegation."""

FILE_ONLY = _keys(
    {
        "site": "name state_dir runtime_dir",
        "fleet": "labels delegate paths move_to",
        "upgrades": "needs_consent consent",
        "serving.llama_server": "program",
        "training.launcher": "command folder processes threads wait_minutes network",
        "hardware": "require_gpu sandbox_paths sandbox_devices",
        # The operator's consent to keep requests. Files that delegate data sets did not mean to give it.
        "datasets.*": "collect teacher teacher_score classes label_column samples_per_day samples_max disk_mib"
        " unlabelled_days labelled_days",
        "upstreams.*": "key_variable",
        "sources.*": "residency",
        "alerts.receivers.*": "url_variable key_variable",
    }
)
"""Settings with which an admin could take over a site.

An admin could take another identity, delegate to themselves, run any program, or be sent the agent's environment or
the frames of any camera in its network.
"""

SECRET = _keys({"alerts": "webhook"})
"""Whoever knows the value can use it, and every member can read the catalog."""

_SOURCE_URL = "sources.*.url"
"""An address, or the path of a file, a folder or a device."""
_CAMERA_QUERY = re.compile(r"((channel|subtype|stream|profile|action|resolution|fps|camera|videocodec)=\w{1,12}(&|$))*")
"""Parameters with which cameras choose a picture. Any other may be a token."""
_KEY_OPTION = re.compile(r"(--api[-_]key|--hf[-_]token|-hft)(=|$)")
"""Options of llama-server whose value is a key."""
_PLAIN_RECEIVER = re.compile(r"/?|.*/api/v2/alerts|/v2/enqueue")
"""Paths of Alertmanager and PagerDuty. Any other address of a receiver may be all that it takes to use it."""


class Setting(NamedTuple):
    """One key of a file or a document."""

    path: KeyPath
    rule: str
    """As the tables name it."""
    unit: KeyPath
    """What one source sets as a whole: the key, or the named table that it is in."""
    is_path: bool
    value: Any

    @property
    def key(self) -> str:
        """As people write it."""
        return ".".join(self.path)


def settings_in(
    given: Mapping[str, Any], table: type[Any] = SiteSettings, path: KeyPath = (), rule: str = "", unit: KeyPath = ()
) -> Iterator[Setting]:
    """Yield each key of sections that have the form of ``table``."""
    for name, value in given.items():
        kind, here = keys_of(table)[name].kind, (*path, name)
        if get_origin(kind) is Mapping:
            for free, inner in value.items():
                named = (*here, free)
                yield from settings_in(inner, get_args(kind)[1], named, f"{rule}{name}.{ANY}.", unit or named)
        elif isinstance(kind, type) and is_dataclass(kind):
            yield from settings_in(value, kind, here, f"{rule}{name}.", unit)
        elif rule + name == _SOURCE_URL and value.strip().startswith("/"):
            yield Setting(here, _SOURCE_URL, unit, True, value if value.startswith("/") else value.strip())
        else:
            yield Setting(here, rule + name, unit or here, Path in (kind, *get_args(kind)), value)


def is_secret(one: Setting) -> bool:
    """Whether the value is a secret, or has one in a place where people paste them."""
    if one.rule == "serving.llama_server.options":
        return any(_KEY_OPTION.match(word) for word in one.value)
    if one.rule == "upstreams.*.more_urls":
        return any(is_secret(one._replace(rule="upstreams.*.url", value=url)) for url in one.value)
    if one.is_path or not one.rule.endswith((".url", ".collector")):
        return one.rule in SECRET
    parts = urlsplit(one.value.strip())
    if parts.scheme.startswith("mqtt"):  # topics such as home/kitchen and ids of devices look like private paths
        return bool(parts.query)
    is_webhook = one.rule == "alerts.receivers.*.url" and not _PLAIN_RECEIVER.fullmatch(parts.path)
    is_plain_query = _CAMERA_QUERY.fullmatch(parts.query) if one.rule == _SOURCE_URL else not parts.query
    return is_webhook or not is_plain_query or redacted(parts.path) != parts.path


def why_never(one: Setting) -> str:
    """Why no document may have this setting; empty if some may. It does not repeat the value."""
    if is_secret(one):
        return (
            f"{one.key} holds a secret, and every member can read the catalog; keep the secret in a file at"
            " the site, and name that file"
        )
    if one.rule in OPEN or one.rule in PROTECTING:
        return ""
    return f"{one.key} can be set only in a site's own file"


def needs_delegation(one: Setting) -> bool:
    """Whether a site takes this setting only if its file delegates it."""
    return one.rule not in OPEN and one.value not in HARMLESS.get(one.rule, ())


def is_delegated(one: Setting, fleet: FleetPart) -> bool:
    """Whether the site's file lets documents set the key."""
    above = (".".join(one.unit[:length]) for length in range(1, len(one.unit) + 1))
    return any(name in fleet.delegate for name in (ANY, *above))


def is_in_paths(one: Setting, fleet: FleetPart, own: Iterable[Setting]) -> bool:
    """Whether the site's file, which sets ``own``, lets documents name the path of this setting.

    What the file names stays the file's: under another name, its data sets and secrets would have none of its rules.
    """
    if not one.is_path:
        return True
    path = Path(one.value)
    taken = (Path(its.value) for its in own if its.is_path and its.rule in PROTECTING)
    if any(path.is_relative_to(other) or other.is_relative_to(path) for other in taken):
        return False
    return any(path.is_relative_to(folder) for folder in fleet.paths)


def problems_of_fleet(settings: SiteSettings) -> Iterator[Problem]:
    """Yield what is wrong with ``[fleet]``; a misspelt entry would silently delegate nothing."""
    known = _delegable()
    for name in settings.fleet.delegate:
        # A named table is delegated as a whole, not key by key.
        is_table = any(
            name.startswith(one[:-1])
            and not ("." in name[len(one) - 1 :] and f"{one}.{name.rpartition('.')[2]}" in known)
            for one in known
            if one.endswith(f".{ANY}")
        )
        if ANY in name[1:] or not (name in known or is_table):
            plain = [one for one in known if ANY not in one]
            near = get_close_matches(name, plain, n=1)
            meant = f"did you mean {near[0]!r}?" if near else "see docs/operate/fleet-settings.md"
            told = f"fleet.delegate has {name!r}, which cannot be delegated; {meant}"
            yield Problem(("fleet", "delegate"), told)
    for folder in settings.fleet.paths:
        keys = settings.identity_dir
        if keys.is_relative_to(folder) or folder.is_relative_to(keys):
            told = f"fleet.paths has {str(folder)!r}, where this site's keys are; name a folder with only data"
            yield Problem(("fleet", "paths"), told)


@cache
def _delegable() -> frozenset[str]:
    """The keys that documents may set, and the sections that they are in."""
    parts = [key.split(".") for key in OPEN | PROTECTING]
    return frozenset({ANY, *(".".join(one[: n + 1]) for one in parts for n in range(len(one)))})

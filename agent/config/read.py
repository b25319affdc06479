"""Reads the configuration file strictly and reports all problems at once, each with its line."""

import re
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path

from agent.config.delegation import problems_of_fleet
from agent.config.feature_sections import problems_of_features
from agent.config.field_validators import is_nobodys, program_name
from agent.config.release_comments import uncomment_present
from agent.config.sandbox_paths import problems_of_sandbox
from agent.config.sections.datasets import NO_PATH, DatasetSection
from agent.config.settings import SiteSettings
from agent.drivers.system.feature_registry import has_part
from agent.drivers.system.training_extensions import has_launcher
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import decode_text
from agent.foundation.toml_reading import Problem, read_toml
from agent.logic.bundles.cell_values import ClassNumbers
from agent.wire.internal.collected_data import LABELLED, CollectionTerms

DEFAULT_PATH = Path("/etc/atoll/atoll.toml")
FILE_BYTES_MAX = 1 << 20
"""A thousand times a usual file; refuses a device or a log given by mistake."""
SOCKET_PATH_BYTES_MAX = 107
"""``sun_path`` of Linux without its final zero (unix(7))."""


def load(path: Path = DEFAULT_PATH) -> SiteSettings:
    """Read and check the configuration file.

    Raises:
        ConfigError: the file is missing, unreadable, not TOML, or any key of it is wrong; the
            message holds every problem with its line.
    """
    return parse(text_of(path), str(path))


def load_folders(path: Path) -> SiteSettings | None:
    """Read only the site's folders from a file that has errors elsewhere; None if they are in doubt."""
    try:
        lines = re.findall(r"(?m)^[ \t]*(?:site\.)?((?:state|runtime)_dir\b.*)", text_of(path))
        # The default folders are those of the installed site, which another file may not mean.
        return parse("\n".join(["[site]", *lines, ""])) if lines or path == DEFAULT_PATH else None
    except ConfigError:
        return None


def text_of(path: Path) -> str:
    """The text of the configuration file, as this release reads it.

    Raises:
        ConfigError: the file is missing or unreadable.
    """
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        raise ConfigError(
            f"there is no configuration at {path}",
            mend="serve a model with 'atoll serve FILE', create a cluster with 'atoll init', join one with"
            " 'atoll join TOKEN', or name the file with --config",
        ) from None
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read",
            why=error.strerror or type(error).__name__,
            mend="check that it is a file and that this user may read it",
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is too long", why=f"the limit is {FILE_BYTES_MAX} bytes")
    return uncomment_present(decode_text(data, path, ConfigError))


def parse(text: str, source: str = "atoll.toml") -> SiteSettings:
    """Check the text of a configuration; ``source`` names it in errors.

    Raises:
        ConfigError: as ``load``.
    """
    return read_toml(SiteSettings, text, source, problems_together)


def problems_together(settings: SiteSettings) -> Iterator[Problem]:
    """Problems of keys that do not fit together."""
    listen = settings.listen
    if listen.mesh_port == listen.data_port:
        yield Problem(
            ("listen", "data_port"),
            f"listen.data_port and listen.mesh_port are both {listen.data_port}; give each its own",
        )
    if listen.http_port in {listen.mesh_port, listen.data_port} and (listen.mesh_host in {listen.http_host, "auto"}):
        yield Problem(
            ("listen", "http_port"), f"listen.http_port {listen.http_port} is also a mesh port; give each its own"
        )
    if (listen.http_certificate is None) != (listen.http_key is None):
        lacking, given = "http_key", "http_certificate"
        if listen.http_key is not None:
            lacking, given = given, lacking
        yield Problem(("listen", given), f"listen.{given} needs listen.{lacking} as well")
    taken = {listen.http_port, listen.mesh_port, listen.data_port}
    for key in ("grpc_port", "metrics_port"):
        port = getattr(listen, key)
        if port in taken:
            yield Problem(
                ("listen", key), f"listen.{key} {port} is already used by another setting; give each its own (0: none)"
            )
        taken.add(port or -1)
    if is_nobodys(listen.mesh_host):
        yield Problem(
            ("listen", "mesh_host"),
            f"listen.mesh_host {listen.mesh_host!r} cannot be announced; write the address"
            " at which other sites reach this one, or 'auto'",
        )
    yield from _problems_of_upgrades(settings)
    yield from problems_of_fleet(settings)
    yield from _problems_of_network(settings)
    yield from _problems_of_page(settings)
    yield from problems_of_features(settings)
    yield from _problems_of_review(settings)
    yield from problems_of_sandbox(settings)
    yield from _problems_of_launcher(settings)
    yield from _problems_of_datasets(settings)
    names = [share.rpartition("=")[0] for share in settings.serving.shares]
    for name in sorted({other for other in names if names.count(other) > 1}):
        yield Problem(("serving", "shares"), f"serving.shares has {name!r} twice; give it once")
    socket_bytes = len(bytes(settings.admin_socket))
    if socket_bytes > SOCKET_PATH_BYTES_MAX:
        yield Problem(
            ("site", "runtime_dir" if settings.site.runtime_dir else "state_dir"),
            f"the admin socket {settings.admin_socket} is {socket_bytes} bytes long; Linux allows"
            f" {SOCKET_PATH_BYTES_MAX}: set a shorter site.runtime_dir",
        )


def _problems_of_upgrades(settings: SiteSettings) -> Iterator[Problem]:
    if settings.upgrades.consent and not settings.upgrades.needs_consent:
        yield Problem(("upgrades", "consent"), "upgrades.consent does nothing with needs_consent = false")


def _problems_of_network(settings: SiteSettings) -> Iterator[Problem]:
    network = settings.network
    if settings.listen.announce and not network.inbound:
        yield Problem(
            ("listen", "announce"),
            "listen.announce names addresses, but with network.inbound = false nobody can connect"
            " there; remove one of the two",
        )
    for key, needed in (("proxy_user", "proxy"), ("proxy_password_file", "proxy_user")):
        if getattr(network, key) and not getattr(network, needed):
            yield Problem(("network", key), f"network.{key} needs network.{needed} as well")


def _problems_of_page(settings: SiteSettings) -> Iterator[Problem]:
    if not settings.page.is_local and settings.listen.http_certificate is None:
        yield Problem(
            ("page", "host"), "page.host needs listen.http_certificate: other machines reach the web UI over TLS only"
        )
    page, together = settings.page, ("proxies", "user_header", "groups_header", "roles")
    given = next((key for key in (*together, "proxy_account") if getattr(page, key)), None)
    if given and (missing := [f"page.{key}" for key in ("url", *together) if not getattr(page, key)]):
        yield Problem(("page", given), f"page.{given} needs {', '.join(missing)} as well")
    # Earlier releases took a bar in any group's name, and a site with such a role must still start.
    separator = page.groups_separator or ("" if page.known_groups_separator == "|" else ",")
    if role := next((role for role in page.roles if separator and separator in role), None):
        yield Problem(
            ("page", "roles"),
            f"page.roles has {role!r}, but {separator!r} separates groups;"
            " rename the group, or set page.groups_separator if the proxy uses another character",
        )
    if page.proxies and page.is_local and not page.proxy_account:
        yield Problem(
            ("page", "proxies"),
            "page.proxies needs page.proxy_account, such as www-data, for a proxy on this machine,"
            " or page.host for one on another",
        )


def _problems_of_launcher(settings: SiteSettings) -> Iterator[Problem]:
    part, section = settings.training.launcher, ("training", "launcher")
    if not part.command:
        return
    if not has_launcher():
        told = "training.launcher.command is set, but this program was built without a launcher; remove the command"
        yield Problem((*section, "command"), told)
        return
    if part.folder is None:
        yield Problem(section, "training.launcher lacks folder, which this machine and all hosts must share")
        return
    if problem := program_name(part.command[0]):
        yield Problem((*section, "command"), f"the program in training.launcher.command {problem}")
    if part.processes > 1 and not any("{processes}" in argument for argument in part.command):
        told = "training.launcher.command lacks {processes}, which stands for the number of ranks that it must start"
        yield Problem((*section, "command"), told)
    for other in (settings.state_dir, *(dataset.path for dataset in settings.datasets.values())):
        if part.folder.is_relative_to(other) or other.is_relative_to(part.folder):
            told = f"training.launcher.folder overlaps {other}; name a directory that holds neither keys nor datasets"
            yield Problem((*section, "folder"), told)


def _problems_of_datasets(settings: SiteSettings) -> Iterator[Problem]:
    for name, part in settings.datasets.items():
        told = ""
        if part.path == NO_PATH:
            told = "has no path; it needs one, or collect if it is to fill itself"
        elif not part.person and (part.privacy.unit == "person" or part.privacy.persons_min):
            told = (
                'has a minimum privacy level for persons; name their column beside the path, as in person = "patient"'
            )
        elif part.privacy.unit == "person" and not part.privacy.epsilon_total:
            told = 'has privacy.unit = "person", which does nothing without privacy.epsilon_total'
        elif not part.collect:
            has_terms = part.collection_terms(name) != CollectionTerms(
                name, "", person=part.person, residency=part.residency
            )
            told = "has settings for collecting, which do nothing without collect" if has_terms else ""
        elif not has_part("RequestTap"):
            told = (
                "has collect, but this program lacks the feature for it; remove collect, or install the whole program"
            )
        elif part.query and part.path == settings.samples_dir / name / LABELLED:
            told = "has a query, which applies only to a path, and not to the samples that it collects"
        elif other := _guarded_elsewhere(name, settings):
            told = (
                f"has data of datasets.{other}, whose permissions or privacy budget would not apply;"
                f" add collect to datasets.{other} instead"
            )
        else:
            told = _problem_of_labels(part)
        if told:
            yield Problem(("datasets", name), f"datasets.{name} {told}")


def _problem_of_labels(part: DatasetSection) -> str:
    if part.teacher == part.collect:
        return "has the same model as collect and as teacher; a model learns nothing from its own predictions"
    if part.silence and not part.feedback_days:
        return "has silence without feedback_days; say for how many days it is to collect reports on a request"
    if part.silence not in ("", "[]") and part.classes and ClassNumbers(part.classes).number(part.silence) < 0:
        return f"has the silence {part.silence!r}, which is none of its classes; correct it, or add it to them"
    if part.feedback_days >= part.labelled_days:
        return "would collect labels for samples that have expired; raise labelled_days above feedback_days"
    return ""


def _guarded_elsewhere(name: str, settings: SiteSettings) -> str:
    """Return a data set that has the original data of ``name`` too, with other terms or a budget of its own."""
    part, terms = (
        settings.datasets[name],
        attrgetter("code", "jobs", "residency", "models", "statistics", "trees", "privacy"),
    )
    if part.path == settings.samples_dir / name / LABELLED:
        return ""
    for other_name, other in settings.datasets.items():
        overlaps = part.path.is_relative_to(other.path) or other.path.is_relative_to(part.path)
        is_same = other_name != name and overlaps and part.query == other.query
        if is_same and (terms(part) != terms(other) or other.privacy.epsilon_total):
            return other_name
    return ""


def _problems_of_review(settings: SiteSettings) -> Iterator[Problem]:
    needed, named = settings.review.needed, len(settings.review.reviewers)
    if needed > max(1, named):
        yield Problem(("review", "needed"), f"review.needed is {needed}, but review.reviewers names only {named}")

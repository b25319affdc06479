"""What the operator of a site must decide before this release, with its stricter defaults, runs there."""

from collections.abc import Container, Iterator, Sequence

from agent.config.encryption import find_unencrypted
from agent.config.field_validators import is_loopback, is_plain_beyond_loopback
from agent.config.layers import Layers
from agent.config.release_comments import comment_for_earlier
from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Body


class UpgradeStep(Struct):
    """A changed default that concerns a site."""

    key: str
    """The setting that settles it, or else its topic."""
    change: str
    remedy: str
    is_required: bool = False
    """Whether a model or a client would stop without it."""


class SiteContents(Struct):
    """What the steps depend on, besides the settings."""

    applications: int = 0
    catalog: Sequence[Body] = ()
    approved_code: Container[bytes] = ()
    """The digests that the site's operator has approved."""


def list_steps(layers: Layers, applications: int) -> list[UpgradeStep]:
    """Return the steps that are open with these settings and so many applications, the required ones first."""
    steps = [
        *_for_clients(layers, applications),
        *_for_upstreams(layers, applications),
        *_for_operator(layers),
        *_for_storage(layers),
    ]
    return sorted(steps, key=lambda step: not step.is_required)


def _for_clients(layers: Layers, applications: int) -> Iterator[UpgradeStep]:
    if refusal := find_unencrypted(layers.settings):
        yield UpgradeStep(
            "listen.plain_http",
            f"the site does not start without TLS: {refusal.why}",
            f"set up TLS, or add to [listen] the line {comment_for_earlier('plain_http = true')}",
            is_required=True,
        )
    if layers.settings.listen.is_local and ("listen", "http_tokens") not in layers.given:
        whose = "all requests" if applications else "requests that come through a proxy"
        yield UpgradeStep(
            "listen.http_tokens",
            f"{whose} need a token",
            'give those clients a token and set http_tokens = "auto" in [listen], or else set it to "never"',
            is_required=applications > 0,
        )
    elif layers.settings.listen.is_local and layers.settings.listen.http_tokens == "auto":
        yield UpgradeStep(  # the operator may have written it for this release, or when it meant something else
            "tokens",
            'with http_tokens = "auto", requests need a token once there is an application, or through a proxy',
            "make sure that those clients have one",
        )
    if not is_loopback(layers.settings.listen.http_host) and layers.settings.listen.http_certificate is None:
        yield UpgradeStep(
            "clients",
            "commands and the Python client send this site no token from another machine without TLS",
            "set up TLS, or give them --plain-http or plain_http=True",
        )


def _for_upstreams(layers: Layers, applications: int) -> Iterator[UpgradeStep]:
    for name, part in layers.settings.upstreams.items():
        is_plain = any(map(is_plain_beyond_loopback, (part.url, *part.more_urls)))
        if is_plain and (part.key_file or part.key_variable) and not part.plain_http:
            yield UpgradeStep(
                f"upstreams.{name}.plain_http",
                f"the models of upstream {name} stop, because its API key would travel unencrypted",
                f"use https://, or add to [upstreams.{name}] the line {comment_for_earlier('plain_http = true')}",
                is_required=True,
            )
        if applications > 1 and ("upstreams", name, "shared_cache") not in layers.given:
            yield UpgradeStep(
                f"upstreams.{name}.shared_cache",
                f"a model of upstream {name} serves only one application, unless its server keeps prompt caches apart",
                f"add to [upstreams.{name}] the line {comment_for_earlier('shared_cache = true')};"
                " write false for vLLM or SGLang, or if each model has one application",
                is_required=True,
            )


def _for_operator(layers: Layers) -> Iterator[UpgradeStep]:
    """These concern only later jobs, rollouts and upgrades."""
    settings = layers.settings
    for name, part in settings.datasets.items():
        if part.privacy.secure_sum is None and ("training", "plain_updates") not in layers.given:
            yield UpgradeStep(
                f"datasets.{name}.privacy.secure_sum",
                f"new jobs on dataset {name} need secure aggregation, and so three sites",
                f"to allow other jobs, set secure_sum = false in [datasets.{name}.privacy]",
            )
        if part.models is None:
            yield UpgradeStep(
                f"datasets.{name}.models",
                f"rollouts test no model's accuracy on dataset {name}",
                f"if they should, list the models as models in [datasets.{name}]",
            )
    if ("upgrades", "needs_consent") not in layers.given:
        yield UpgradeStep(
            "upgrades.needs_consent",
            "later upgrades and `atoll upgrade back` wait for this site's consent",
            "to let admins run any package as root here, set needs_consent = false in [upgrades]",
        )
    if ("serving", "refuse_changed_tensors") in layers.given:
        yield UpgradeStep(
            "serving.refuse_changed_tensors",
            "refuse_changed_tensors has no effect: such tensors are always refused",
            "remove it from [serving] once no site runs 0.6 or may go back to it",
        )


def _for_storage(layers: Layers) -> Iterator[UpgradeStep]:
    recipients = (layers.given.get(("backups", key)) for key in ("recipients", "default_recipient"))
    if not any(setting and setting.value for setting in recipients):
        yield UpgradeStep(
            "backups.recipients",
            "this site makes no backups, and an upgrade does not turn them on",
            "run `atoll backups key FILE` on your own computer, and set recipients in [backups]",
        )
    yield UpgradeStep(
        "backups",
        "earlier backups lack the results of jobs and the files without another copy",
        "make a new backup after the upgrade, and keep an earlier one, because 0.6 restores none with files",
    )
    collecting = ", ".join(name for name, part in layers.settings.datasets.items() if part.collect)
    if collecting and ("backups", "samples") not in layers.given:
        yield UpgradeStep(
            "backups.samples",
            f"backups that this site's operator makes or has set up get the samples of {collecting}",
            "to leave them out, set samples = false in [backups], and give atoll backup --without-samples",
        )
    if ("audit", "keep_days") not in layers.given:
        yield UpgradeStep(
            "audit.keep_days",
            "the audit log deletes no more entries",
            f"allow for 150 bytes an entry, or add to [audit] a line such as {comment_for_earlier('keep_days = 3650')}",
        )

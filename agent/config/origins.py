"""Each effective setting with its value and its origin, as ``atoll settings show`` lists them."""

from collections.abc import Iterator

from agent.config.delegation import is_secret, settings_in
from agent.config.layers import DEFAULT, FILE, Layers
from agent.config.shown_settings import shown_settings
from agent.foundation.secret_redaction import HIDDEN
from agent.wire.answers.setting_origins import SettingOrigin


def with_origins(layers: Layers, *, is_for_operator: bool) -> Iterator[SettingOrigin]:
    """Yield each setting.

    Secrets are masked. What else the file keeps from admins at other sites, such as where the data are, is shown only
    if ``is_for_operator``.
    """
    for setting in settings_in(shown_settings(layers.settings)):
        given, value = layers.given.get(setting.path), setting.value
        origin, *overridden = layers.sources.get(setting.unit, (DEFAULT,))
        if given is not None and is_secret(given):
            value = HIDDEN
        elif given is not None and given.declared.is_source and origin == FILE and not given.is_path:
            value = HIDDEN  # a short token in a camera's path looks like any other path
        elif given is not None and (is_for_operator or origin != FILE):
            value = given.value
        yield SettingOrigin(
            key=setting.key, value=value, origin=DEFAULT if given is None else origin, overrides=overridden
        )

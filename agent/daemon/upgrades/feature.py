"""Wires the link to the installer, and the status of an upgrade."""

from agent.daemon.api.data_provenance import no_data
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import for_each
from agent.daemon.upgrades.import_check import require_features
from agent.daemon.upgrades.installer_link import InstallerLink, installed_journal
from agent.daemon.upgrades.status import AdminUpgrade
from agent.wire.installer_messages import Phase


def _has_release(core: Core) -> bool:
    return core.site.upgrade.newest() is not None


VIEWS = [View("upgrades", "Upgrades", "upgrades.js", "viewer", position=80, is_used=_has_release)]


def wire_upgrades(core: Core) -> Feature:
    """Pass orders to the installer, and its journal to the site."""
    installer = InstallerLink(core.settings.runtime_dir, core.blobs, core.site.trust)
    remedy = "atoll upgrade status; atoll upgrade resume --again tries once more"
    is_on_trial = installed_journal().phase in (Phase.SWITCHING, Phase.TRYING)
    checks_of_version = [require_features] if is_on_trial else []
    return Feature(
        views=VIEWS,
        routes=AdminUpgrade(core.site).routes(),
        checks=[no_data(lambda: for_each("upgrade", "advice", core.site.upgrade.reasons(), remedy))],
        tasks=[lambda: installer.run(core.effect_runner, core.driver.feed), *checks_of_version],
    )

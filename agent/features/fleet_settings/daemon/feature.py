"""Wires the settings from the catalog."""

from agent.daemon.api.data_provenance import answer_with, no_data, open_to_members
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import for_each
from agent.daemon.core.stored_settings import StoredSettingsFeature
from agent.daemon.models.feature import ModelsFeature
from agent.features.fleet_settings.daemon.dormant import VIEWS
from agent.features.fleet_settings.daemon.health import SiteHealth
from agent.features.fleet_settings.daemon.rollout_driver import SettingsRolloutDriver
from agent.features.fleet_settings.daemon.status import AdminSettings
from agent.wire.catalog_documents import FleetSettings
from agent.wire.questions import SETTINGS_LABELS, SETTINGS_ORIGINS, SETTINGS_REASONS


def wire_fleet_settings(core: Core) -> Feature:
    """From now on, a reload takes the file together with the documents in effect."""
    settings = core.get_feature(StoredSettingsFeature)
    inference = core.get_feature(ModelsFeature).inference
    trials = SettingsRolloutDriver(core, settings.stored, settings.file, SiteHealth(core, inference))
    admin = AdminSettings(core, trials)
    settings.file.add_documents = trials.add_documents
    core.effect_runner.on_trust.append(trials.wake)
    core.lifecycle.close_later(trials.stop)
    trials.protect()
    remedy = "an admin changes the resource, or the operator here [fleet]: atoll settings status"
    return Feature(
        views=VIEWS,
        routes=admin.routes(),
        questions=[
            answer_with(SETTINGS_ORIGINS, admin.origins),
            answer_with(SETTINGS_REASONS, admin.own_reasons),
            answer_with(SETTINGS_LABELS, admin.own_labels),
        ],
        documents={FleetSettings: trials.protect},
        checks=[
            no_data(lambda: for_each("fleet-settings", "advice", admin.reasons(), remedy)),
            open_to_members(admin.check_holds),
        ],
        tasks=[trials.run],
        reconfigure=[lambda _: trials.wake()],
    )

"""What privacy budgets and erasures learn about scheduled backups."""

import pytest

from agent.config.settings import SiteSettings
from agent.features.backups.daemon.dormant import announce_backups
from agent.features.backups.settings import BackupsSection
from agent.logic.site.restored_state import SiteCapabilities


@pytest.mark.parametrize("recipients", [(), ("age1example",)])
@pytest.mark.parametrize("samples", [False, True])
def test_the_capabilities_follow_the_section(recipients, samples):
    settings = SiteSettings(backups=BackupsSection(recipients=recipients, samples=samples))
    found = announce_backups(SiteCapabilities({}, can_train=True, why_not="", capacity=1.0), settings)
    assert (found.makes_backups, found.backs_up_samples) == (bool(recipients), samples)

"""What privacy budgets and erasures learn about scheduled backups."""

import pytest

from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.drivers.system.age_keys import BackupKey
from agent.features.backups.daemon.dormant import announce_backups
from agent.features.backups.settings import BackupsSection
from agent.logic.site.restored_state import SiteCapabilities


@pytest.mark.parametrize("recipients", [(), ("age1example",)])
@pytest.mark.parametrize("samples", [False, True])
def test_the_capabilities_follow_the_section(recipients, samples):
    settings = SiteSettings(backups=BackupsSection(recipients=recipients, samples=samples))
    found = announce_backups(SiteCapabilities({}, can_train=True, why_not="", capacity=1.0), settings)
    assert (found.makes_backups, found.backs_up_samples) == (bool(recipients), samples)


@pytest.mark.parametrize(
    ("text", "has_samples"),
    [
        ("", False),
        ('default_recipient = "KEY"', False),
        ('default_recipient = "KEY"\nfolder = "/mnt/backups"', True),
        ('recipients = ["KEY"]', True),
        ('recipients = ["KEY"]\nsamples = false', False),
        ('recipients = ["KEY"]\n[fleet]\ndelegate = ["datasets"]', True),
        ('recipients = ["KEY"]\n[fleet]\ndelegate = ["*"]', False),
        ('recipients = ["KEY"]\nsamples = true\n[fleet]\ndelegate = ["*"]', True),
    ],
)
def test_samples_are_backed_up_by_default_unless_an_admin_may_choose_who_reads_them(text, has_samples):
    settings = parse("[backups]\n" + text.replace("KEY", BackupKey.generate().recipient))
    found = announce_backups(SiteCapabilities({}, can_train=True, why_not="", capacity=1.0), settings)
    assert found.backs_up_samples == has_samples

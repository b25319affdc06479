"""Turns scheduled backups on at a new site.

The site gets a key of its own. With one key for the cluster, its founder could read every site's passwords and logs.
"""

from pathlib import Path

from agent.cli.site.new_site_features import FeatureSetup
from agent.config.settings import SiteSettings
from agent.drivers.system.age_keys import BackupKey
from agent.drivers.system.state_files import replace_file
from agent.features.backups.cli.backup_file import read_backup_key
from agent.features.backups.settings import locate_default_key, locate_key_record


def make_default_key(identity_dir: Path) -> str:
    """Make the key, unless the site has one from an earlier time; return its public key. Raises ``OSError``."""
    path = locate_default_key(identity_dir)
    if not path.exists():
        path.parent.mkdir(0o700, exist_ok=True)
        replace_file(path, BackupKey.generate().format_file().encode())
    recipient = read_backup_key(path).recipient
    replace_file(locate_key_record(identity_dir), recipient.encode())
    return recipient


def set_up_backups(settings: SiteSettings) -> FeatureSetup:
    """Give the site its default key."""
    path = locate_default_key(settings.identity_dir)
    try:
        recipient = make_default_key(settings.identity_dir)
    except OSError as error:  # the site has joined by now, so the command must go on
        return FeatureSetup({}, [f"no scheduled backups: {path} cannot be written ({error.strerror})"])
    remark = f"the site backs itself up to other sites; move {path} off this machine, as no backup opens without it"
    return FeatureSetup({"backups.default_recipient": recipient}, [remark])

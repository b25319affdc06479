"""Scheduled backups."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from agent.config.field_validators import IS_NAME, absolute_path
from agent.config.sections.site import FleetSection, SiteSection
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, AtLeast, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit, Problem


def _has_secret_key(recipients: Sequence[str]) -> bool:
    return any("AGE-SECRET-KEY" in recipient.upper() for recipient in recipients)


def _are_public_keys(recipients: Sequence[str]) -> str | None:
    from agent.drivers.system.age_keys import is_recipient  # noqa: PLC0415 - a library, for sites with this setting

    if _has_secret_key(recipients):
        return "has a secret key, which must stay off the sites; write its public key, which begins with age1"
    if not all(map(is_recipient, recipients)):
        return "has a text that is no public key of age; copy all of what `atoll backups key FILE` prints"
    return None


def _is_public_key(recipient: str) -> str | None:
    return _are_public_keys([recipient]) if recipient else None


def locate_default_key(identity_dir: Path) -> Path:
    """Return where the secret key of ``default_recipient`` is until the operator takes it."""
    return identity_dir / "operator" / "backup.key"


def locate_key_record(identity_dir: Path) -> Path:
    """Return the file that names the default key which this site has made. It stays when the operator takes the key."""
    return identity_dir / "default-backup-recipient"


def has_made_key(identity_dir: Path, recipient: str) -> bool:
    """If not, the settings file has outlived a disk, and the secret key may have been lost with that disk."""
    try:
        return locate_key_record(identity_dir).read_bytes() == recipient.encode()
    except OSError:
        return False


@dataclass(frozen=True, slots=True)
class BackupsSection:
    """Backups that the site makes by itself, and those that it holds. See docs/operate/backup.md."""

    recipients: Annotated[tuple[str, ...], LengthLimit(16), _are_public_keys] = setting(
        (), DELEGATED, is_live=True, holds_secret=_has_secret_key
    )
    """Public keys from `atoll backups key`. Whoever has one of their secret keys can read the site's backups, with its
    database and this file. Empty: the site uses `default_recipient`, or makes no backups."""

    default_recipient: Annotated[str, _is_public_key] = setting(
        "", FILE_ONLY, is_live=True, holds_secret=lambda text: _has_secret_key([text])
    )
    """The public key that `atoll init` or `atoll join` has made. It is used while `recipients` is empty."""

    folder: Annotated[Path | None, absolute_path] = setting(None, DELEGATED, is_live=True, example="/mnt/backups")
    """An existing directory on another disk, which gets the backups instead of other sites. Sites can share it."""

    sites: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = setting((), DELEGATED, is_live=True)
    """The only sites that may get the backups. Empty: any whose link is not metered. Residency applies either way."""

    copies: Annotated[int, Between(1, 5)] = setting(2, ANY_ADMIN, is_live=True)
    """How many other sites get each backup."""

    # These two need delegation because together they decide how long erased samples remain in backups.
    every_hours: Annotated[float, Between(0.001, 744.0)] = setting(24.0, DELEGATED, is_live=True)
    """Time between two backups, hours."""

    keep: Annotated[int, Between(1, 60)] = setting(7, DELEGATED, is_live=True)
    """How many backups are kept."""

    samples: bool | None = setting(None, FILE_ONLY, is_live=True, example=False)
    """Whether the backups have the collected samples and their labels. By default they do if `recipients` or `folder`
    is set, unless `fleet.delegate` lets admins choose the recipients."""

    files_mib: Annotated[int | None, AtLeast(0, high=1 << 30)] = setting(None, ANY_ADMIN, is_live=True, example=2048)
    """Room in each backup for the results of jobs, and for the models and shared datasets that no other site has, MiB.
    By default 512, or 16 at a metered site. With `folder`, only the free disk space limits them by default."""

    hold_mib: Annotated[int, AtLeast(0, high=1 << 30)] = setting(10_240, ANY_ADMIN, is_live=True)
    """Disk space for the backups of other sites, MiB. One site gets at most half of it. 0: accept none."""

    def list_recipients(self) -> tuple[str, ...]:
        """Return the keys to which backups are encrypted; none if the site makes no backups."""
        return self.recipients or tuple(filter(None, [self.default_recipient]))

    def has_samples(self, fleet: FleetSection) -> bool:
        """By default, raw rows get only into backups that the operator has set up, and no admin can redirect."""
        if self.samples is not None:
            return self.samples
        admins_choose_readers = not {"*", "backups", "backups.recipients"}.isdisjoint(fleet.delegate)
        return bool(self.recipients or self.folder) and not admins_choose_readers


def problems_of_backups(part: BackupsSection, site: SiteSection) -> Iterator[Problem]:
    """Yield the problems of keys that do not fit together."""
    folder = part.folder
    if folder and part.sites:
        yield Problem(("backups", "sites"), "backups go either to backups.folder or to backups.sites; remove one")
    if folder and folder.is_relative_to(site.state_dir):
        yield Problem(("backups", "folder"), "backups.folder is in the state directory; name one on another disk")

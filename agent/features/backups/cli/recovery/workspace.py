"""The folder in which a recovery prepares the site. It outlives a failure, so the same command continues from there."""

import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.daemon.state.stores import get_dataset_store
from agent.drivers.system.state_files import replace_file
from agent.foundation.state_entries import StateFolder

_OWN_DATASETS = "own-datasets"


@dataclass(frozen=True, slots=True)
class Workspace:
    """Nothing else in the state folder changes before ``staged`` is complete."""

    settings: SiteSettings
    found_settings: dict[str, object] = field(default_factory=dict)
    """Those of ``settings`` that the site's file still lacks, by dotted key."""

    @property
    def folder(self) -> Path:
        """Holds all of the following."""
        return self.settings.state_dir / StateFolder.RECOVERING

    @property
    def agent(self) -> SiteSettings:
        """The settings of the temporary agent, which has the new keys: the site's network, and none of its data."""
        settings = self.settings
        return SiteSettings(
            site=replace(settings.site, state_dir=self.folder / "agent", runtime_dir=None),
            upgrades=replace(settings.upgrades, needs_consent=True, consent=""),
            listen=replace(settings.listen, http_certificate=None, http_key=None),
            network=settings.network,
            relay=settings.relay,
            discovery=settings.discovery,
            membership=settings.membership,
            training=replace(settings.training, enabled=False),
        )

    @property
    def sources(self) -> Path:
        """Has a folder for each unpacked backup, and for the copy of this machine's database."""
        return self.folder / "sources"

    @property
    def staged(self) -> Path:
        """Has the identity folder and the database with which the site will start."""
        return self.folder / "staged"

    @property
    def report(self) -> Path:
        """Exists once ``staged`` is complete."""
        return self.folder / "report.json"

    def prepare(self, purpose: str) -> None:
        """Keep the new keys of an earlier attempt if it had the same purpose, such as the same token."""
        marker = self.folder / "purpose"
        if not marker.exists() or marker.read_bytes() != purpose.encode():
            self.remove()
        self.remove_copies()
        for folder in (self.folder, self.agent.state_dir, self.sources, self.staged):
            folder.mkdir(0o700, exist_ok=True)
        if not marker.exists():
            replace_file(
                self.folder / _OWN_DATASETS,
                " ".join(get_dataset_store().list_datasets(self.settings.samples_dir)).encode(),
            )
        replace_file(marker, purpose.encode())

    def list_own_datasets(self) -> list[str]:
        """Return the data sets that had samples here before the first attempt, which may have restored others."""
        return (self.folder / _OWN_DATASETS).read_text().split()

    def remove_copies(self) -> None:
        """Delete the decrypted data, which no erasure would reach."""
        shutil.rmtree(self.sources, ignore_errors=True)
        if not self.report.exists():
            shutil.rmtree(self.staged, ignore_errors=True)

    def remove(self) -> None:
        """Delete everything."""
        shutil.rmtree(self.folder, ignore_errors=True)

"""Carries a machine's usage over when it joins again, because other sites may lack what it has counted last."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.applications.logic.usage.departures import FOR_GOOD, make_mark
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.logic.identity.expired_certificate_instructions import find_former_folder


def take_former_usage(settings: SiteSettings, keys: keystore.SiteKeys) -> str:
    """Return what has become of the usage in the former state folder, for the operator; empty if it has none."""
    folder = find_former_folder(settings.state_dir)
    inner = folder / settings.state_dir.name  # where `mv` puts it if a folder is left from an earlier time
    return "; ".join(filter(None, (_take_folder(each, settings, keys) for each in (inner, folder))))


def _take_folder(folder: Path, settings: SiteSettings, keys: keystore.SiteKeys) -> str:
    try:
        files = [path for path in folder.glob(f"{settings.usage_path.name}*") if not path.is_symlink()]
        if not files:
            return ""
        former = keystore.load(folder / settings.identity_dir.name)
        if former.cluster != keys.cluster:
            return ""
        if (jurisdiction := former.identity.claims.jurisdiction) != keys.identity.claims.jurisdiction:
            return f"the usage in {folder} is NOT taken over, because it was counted in {jurisdiction}"
        _merge_copy(files, settings, former.site)
    except (AtollError, OSError) as error:  # the site has joined all the same
        return f"the usage in {folder} is NOT all taken over, so keep the directory: {error}"
    return f"the usage in {folder} is taken over"


def _merge_copy(files: list[Path], settings: SiteSettings, former_site: SiteId) -> None:
    """SQLite writes to a file that it opens, and the former folder is to stay as it is."""
    with tempfile.TemporaryDirectory(dir=settings.state_dir) as copies:
        for path in files:
            shutil.copy(path, copies)
        copy = Path(copies, settings.usage_path.name)
        with closing(UsageStore(settings.usage_path)) as store, closing(UsageStore(copy)) as former:
            store.merge_store(former)
            store.merge([make_mark(former_site, "handed over", FOR_GOOD)])

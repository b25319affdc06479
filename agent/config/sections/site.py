"""The site itself: its name, its machine and disk, and what admins may change."""

import json
import re
from pathlib import Path
from typing import Annotated, Any

from agent.config.field_validators import IS_JURISDICTION, IS_NAME, absolute_path
from agent.config.provider_options import are_provider_options
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, AtLeast, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.wire.worker_settings import DeviceSettings

STATE_DIR = Path("/var/lib/atoll")
RUNTIME_DIR = Path("/run/atoll")
SANDBOX_PATHS_MAX = 64
"""A driver needs a few, and a folder counts as one."""


def _is_consent(text: str) -> str | None:
    if re.fullmatch(r"([^:\s]+:([0-9a-f]{64}|back))?", text):
        return None
    return "names no package; write the line that `atoll upgrade digest FILE` prints"


class SiteSection(Struct):
    """This site's name, and where it keeps its state."""

    name: Annotated[str | None, IS_NAME] = setting(None, FILE_ONLY, example="berlin-1")
    """The name of this site in the cluster, written by `atoll init` and `atoll join`. Afterwards it is in the site's
    certificate, and this key may be left out. `atoll site rename` changes the name."""

    state_dir: Annotated[Path, absolute_path] = setting(STATE_DIR, FILE_ONLY)
    """Directory for everything that must survive a restart: keys, database, models, job files."""

    runtime_dir: Annotated[Path | None, absolute_path] = setting(None, FILE_ONLY, example="/run/atoll")
    """Directory of the admin socket `agent.sock`. Unset: /run/atoll if state_dir is /var/lib/atoll, else the directory
    `run` in state_dir."""


class FleetSection(Struct):
    """Settings that admins publish for many sites; this file always wins. See docs/operate/fleet-settings.md."""

    labels: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = setting((), FILE_ONLY, is_live=True)
    """Labels of your choice, by which `[settings.NAME]` resources select sites. The roles in this site's certificate
    count too."""

    delegate: Annotated[tuple[str, ...], LengthLimit(256)] = setting((), FILE_ONLY, is_live=True)
    """What settings resources may set although it protects this site's data: sections, keys or named tables, such as
    `["datasets", "serving.code.allowed", "upstreams.big"]`, or `["*"]` for all of it. Without that, they may set only
    limits and what affects speed. An admin who may set `datasets` can let any code read the files within `paths`. If
    you remove an entry, the site immediately drops the resources that needed it."""

    paths: Annotated[tuple[Path, ...], LengthLimit(64), Each(absolute_path)] = setting((), FILE_ONLY, is_live=True)
    """Directories within which settings resources may name files, such as those of datasets: `["/srv/data"]`. Paths are
    compared as written, without following links. Those that this file names, and the directories above them, are
    refused. An admin who may name a key file can have the key sent elsewhere."""

    move_to: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_JURISDICTION)] = setting((), FILE_ONLY, is_live=True)
    """Jurisdictions and groups to which an admin may move this site, such as `["AT", "EU"]`. Any other needs
    `atoll site consent` here, whatever `delegate` says; see docs/operate/move.md."""


class UpgradesSection(Struct):
    """Who decides which version of Atoll runs here. See docs/operate/upgrade.md."""

    needs_consent: bool = setting(True, FILE_ONLY, is_live=True)
    """Whether `atoll upgrade` waits for `consent`. If not, any admin can run a program as root here. `atoll init` and
    `atoll join` ask. The installer reads this file itself, so the rule holds even if the agent is compromised."""

    consent: Annotated[str, _is_consent] = setting("", FILE_ONLY, is_live=True)
    """The one package that may be installed, as `atoll upgrade digest FILE` prints it; or the version that may be taken
    back, as in `"1.2.0:back"`. An automatic rollback needs no consent."""

    @property
    def only(self) -> str | None:
        """The one change of version that may be made; empty: none; None: any that an admin has signed."""
        return self.consent if self.needs_consent else None


class StorageSection(Struct):
    """Disk space for blobs: models, and the parameters and updates of jobs."""

    blob_bytes_max: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN, is_live=True)
    """Disk space for all blobs together, bytes. Beyond it, model versions that this site does not serve are deleted if
    two other sites have them; if that is not enough, new blobs are refused. 0: all of the disk."""

    blob_reserve_bytes: Annotated[int, AtLeast(1 << 20, high=1 << 50)] = setting(64 << 20, ANY_ADMIN, is_live=True)
    """Disk space that blobs always leave free, bytes: the database and the logs need it."""

    unnamed_blob_s: Annotated[float, Between(60.0, 2_592_000.0)] = setting(3600.0, ANY_ADMIN, is_live=True)
    """How long a blob is kept if neither the catalog nor a job refers to it, seconds. A model that is being published
    arrives before its catalog entry."""

    shard_cache_bytes: Annotated[int, AtLeast(1 << 16, high=1 << 50)] = setting(8 << 30, ANY_ADMIN, is_live=True)
    """Disk space for the shards of shared datasets that this site fetches to train on, bytes. Those of one round must
    fit. The whole copies that it keeps as a holder do not count."""

    outbox_mib: Annotated[int, Between(1, 1 << 20)] = setting(256, ANY_ADMIN, is_live=True)
    """Disk for the events of streams, MiB. When it is full, the oldest are dropped."""


class HardwareSection(Struct):
    """This machine's hardware profile and power limits."""

    # Needs delegation because a profile allows training, and limits heat.
    profile: Annotated[str, IS_NAME] = setting("auto", DELEGATED)
    """Name of a hardware profile; `auto` recognises the machine, unknown ones are generic."""

    profiles_dir: Annotated[Path | None, absolute_path] = setting(
        None, DELEGATED, example="/etc/atoll/firmware_profiles"
    )
    """Directory of your own profiles. One with the name of a shipped profile replaces it."""

    power_supply_w: Annotated[float, AtLeast(0.0, high=1e6)] = setting(0.0, ANY_ADMIN)
    """What this machine's supply, battery or solar panel can deliver, watts. Whatever the machine does not draw is
    available to models that require spare power. 0: unknown; such models are not served here."""

    power_budget_w: Annotated[float, AtLeast(0.0, high=1e6)] = setting(0.0, ANY_ADMIN)
    """Power that this machine may draw, watts. From 90 % on the site takes no requests from other sites, from 95 % on
    it does not train, and at 100 % it takes no requests at all. 0: no limit."""

    require_gpu: bool = setting(False, FILE_ONLY)
    """Refuse a model or a job that cannot use the GPU, instead of running it on the CPU. Python models and those with
    `onnxruntime-extensions` operators are still served. A model that was unloaded for another one waits for room on a
    GPU."""

    # Needs delegation because the options reach the GPU's libraries.
    provider_options: Annotated[dict[str, Any], LengthLimit(64), are_provider_options] = setting({}, DELEGATED)
    """Options of ONNX Runtime's execution providers, by a model's name or `*` for all:
    `{ "*" = { trt_fp16_enable = true } }`. Options for devices, files, caches and CUDA graphs are refused. If a
    provider refuses an option, the model goes to the next provider. See docs/operate/gpus.md."""

    sandbox_paths: Annotated[tuple[Path, ...], LengthLimit(SANDBOX_PATHS_MAX), Each(absolute_path)] = setting(
        (), FILE_ONLY
    )
    """Further files and directories that workers with a GPU may read, if its driver needs them. The code of jobs can
    read them too, so paths with the site's keys, state or data are refused. Atoll cannot know your other secrets."""

    sandbox_devices: Annotated[tuple[Path, ...], LengthLimit(SANDBOX_PATHS_MAX), Each(absolute_path)] = setting(
        (), FILE_ONLY
    )
    """Further device files in /dev, or directories of them, that workers with a GPU may use."""

    def device_settings(self, providers: tuple[str, ...] = ()) -> DeviceSettings:
        """Return how a worker opens its GPU."""
        paths, devices = (tuple(map(str, some)) for some in (self.sandbox_paths, self.sandbox_devices))
        return DeviceSettings(providers, paths, devices, self.require_gpu, json.dumps(self.provider_options))

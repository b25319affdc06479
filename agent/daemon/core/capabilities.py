"""What this site can do and allows, from its settings and hardware, in the form that the site's machine takes."""

import importlib.util
import shutil
from dataclasses import replace

from agent.config.data_origins import source_origins
from agent.config.settings import SiteSettings
from agent.drivers.hardware.sysfs_facts import usable_memory_bytes
from agent.drivers.processes.file_confinement import can_confine_files
from agent.drivers.system.clock import second_of_day
from agent.drivers.system.extras import MODULES, package_advice, site_advice
from agent.drivers.system.feature_registry import load_all
from agent.drivers.system.installed_packages import version_of, wheel_tags
from agent.drivers.system.training_extensions import load_recipes
from agent.drivers.training.trainer_oom_restart_limit import TrainerMemoryLimits
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.hardware.runtime_settings import Hardware
from agent.logic.site.restored_state import Program, SiteCapabilities
from agent.wire.model_kinds import MODEL_PACKAGES
from agent.wire.worker_settings import SESSIONS_PART

REASON_CHARS_MAX = 200
"""Of a site's reason not to train; the record of a round cuts longer ones."""
NO_CODE = "the kernel here cannot confine own code completely; it needs Landlock or namespaces: see atoll doctor"


def capabilities(settings: SiteSettings, hardware: Hardware, program: Program) -> SiteCapabilities:
    """``program``: the agent that runs here."""
    why_not = ""
    if not settings.training.enabled:
        why_not = "training is switched off here ([training] enabled)"
    elif not hardware.is_training_allowed:
        why_not = f"the hardware profile {hardware.profile} does not allow training"
    elif too_small := TrainerMemoryLimits(settings.training.memory_bytes or None).too_small:
        why_not = too_small
    elif importlib.util.find_spec("torch") is None:
        why_not = f"PyTorch is not installed here; {site_advice('train')}"
        if len(why_not) > REASON_CHARS_MAX:  # other sites would show half a command
            why_not = "PyTorch is not installed here; `atoll doctor` at this site prints the command that installs it"
    found = SiteCapabilities(
        datasets={name: part.jobs for name, part in settings.datasets.items()},
        dataset_code={name: part.code for name, part in settings.datasets.items()},
        shared_jobs=settings.training.shared.jobs,
        shared_code=settings.training.shared.code,
        code_of_models=settings.serving.code.allowed,
        reviewers=settings.review.reviewers_by_key,
        reviews_needed=settings.review.needed,
        why_no_code="" if can_confine_files() else NO_CODE,
        package_version=version_of,
        package_advice=package_advice,
        wheel_tags=wheel_tags(),
        jobs_kept=settings.training.jobs_kept,
        sources=tuple(origin.name for origin in source_origins(settings)),
        transfer_hours=settings.membership.transfers if settings.membership.link == "metered" else "",
        second_of_day=second_of_day,
        program=program,
        maintenance=settings.maintenance.schedule,
        only_upgrade=settings.upgrades.only,
        dataset_labels={name: part.residency for name, part in settings.datasets.items()},
        recipe_permissions={
            name: read(settings) for name, read in load_recipes(lambda recipe: recipe.permission).items()
        },
        dataset_persons={name: part.person for name, part in settings.datasets.items()},
        dataset_floors={name: part.privacy for name, part in settings.datasets.items()},
        masked_datasets=frozenset(
            name
            for name, part in settings.datasets.items()
            if part.privacy.secure_sum is None and not settings.training.plain_updates
        ),
        can_train=not why_not,
        why_not=why_not,
        capacity=hardware.capacity,
        cpu_capacity=float(hardware.cores),
        unnamed_s=settings.storage.unnamed_blob_s,
        listens=settings.network.inbound,
        has_launcher=bool(settings.training.launcher.command),
        relays=settings.relay.enabled,
        relay_in=settings.network.relay_in,
        public_url=settings.listen.public_url or "",
        model_memory_bytes=settings.serving.sessions_bytes or round(SESSIONS_PART * usable_memory_bytes()),
        spare_bytes=_count_spare_bytes(settings),
        model_processes=settings.serving.code.count_processes(),
        abilities=SiteResources(
            len(hardware.gpus),
            usable_memory_bytes(),
            upstreams=frozenset(settings.upstreams),
            engines=frozenset(settings.find_engines()),
            engines_without_adapters=frozenset(name for name, part in settings.engines.items() if not part.adapters),
            missing_packages=tuple(
                (name, package_advice(name) if name in ("av", *MODULES["vision"]) else site_advice("transformers"))
                for name in MODEL_PACKAGES
                if importlib.util.find_spec("PIL" if name == "pillow" else name) is None
            ),
        ),
    )
    for announce in load_all(lambda manifest: manifest.daemon.capabilities):
        found = announce(found, settings)
    return found


def capabilities_after(running: SiteCapabilities, settings: SiteSettings, hardware: Hardware) -> SiteCapabilities:
    """The capabilities after a reload. Programs that were installed since the start count only after the next one."""
    found = capabilities(settings, hardware, running.program)
    return replace(found, abilities=replace(running.abilities, upstreams=found.abilities.upstreams))


def _count_spare_bytes(settings: SiteSettings) -> int:
    """A quarter of the space for blobs, which leaves room for the models that the site serves."""
    folder = next(folder for folder in (settings.blobs_dir, *settings.blobs_dir.parents) if folder.exists())
    return (settings.storage.blob_bytes_max or shutil.disk_usage(folder).total) // 4

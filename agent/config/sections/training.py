"""What training jobs may take at a site, and where they run."""

from pathlib import Path
from typing import Annotated, Literal

from agent.config.field_validators import IS_NAME_OR_STAR, absolute_path
from agent.config.sections.strictness import allows_fewer, is_lower, is_turned_off
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, AtLeast, section, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.logic.bundles.process_limits import PROCESSES_MAX, RANKS_MAX

MEMORY_MIB_LEAST = 4000
"""Of own code without ``memory_mib``."""
UPDATE_MIB_LEAST = 200
"""Without ``update_mib``; all that a job may take from a private dataset in one file."""


def _lets_less_leave(old: int | None, new: int | None) -> bool:
    return is_lower(old or UPDATE_MIB_LEAST, new or UPDATE_MIB_LEAST)


class CodeSection(Struct):
    """Limits for a job's own code at this site.

    The first four follow the model and the machine unless you set them, see docs/train/large-jobs.md.
    """

    minutes: Annotated[float | None, Between(0.1, 10_000)] = setting(None, ANY_ADMIN, is_live=True, least=60.0)
    """Timeout of one request, such as the local training of a round, minutes. Without it: 60, and more for a model of
    over 50 million parameters."""

    memory_mib: Annotated[int | None, AtLeast(200, high=1 << 24)] = setting(
        None, ANY_ADMIN, is_live=True, least=MEMORY_MIB_LEAST
    )
    """Memory, MiB. PyTorch takes 180 of it. Without it: 4,000, and up to three quarters of the machine's while it has
    memory to spare."""

    disk_mib: Annotated[int | None, AtLeast(1, high=1 << 24)] = setting(None, ANY_ADMIN, is_live=True, least=500)
    """How much the code may write during a request and leave in its work directory, MiB. Without it: 500, plus twelve
    times the trained parameters as far as the disk has room."""

    update_mib: Annotated[int | None, Between(1, 1 << 18)] = setting(
        None, DELEGATED, is_live=True, stricter=_lets_less_leave, least=UPDATE_MIB_LEAST
    )
    """Size of one file, such as the parameters that leave the site, MiB. Without it: 200, and for a job on a shared
    dataset four times the trained parameters more."""

    log_mib: Annotated[int, Between(1, 1024)] = setting(10, ANY_ADMIN, is_live=True)
    """How much the code may print during a request, MiB; see `atoll job logs`."""

    threads: Annotated[int, Between(0, 512)] = setting(0, ANY_ADMIN, is_live=True)
    """Compute threads. 0: as many as `training.threads`."""

    # Needs delegation because it widens what the sandbox lets code use.
    processes: Annotated[int, Between(1, PROCESSES_MAX)] = setting(1, DELEGATED, is_live=True, stricter=is_lower)
    """Processes that may train one model together with `torch.distributed`. They share the limits above. With
    `training.gpu`, each gets its own GPU, starting at that number. More than 1 needs network namespaces, see
    docs/compliance/approvals.md."""

    nccl: bool = setting(False, DELEGATED, is_live=True, stricter=is_turned_off)
    """Let these processes exchange tensors with NCCL, directly between their GPUs. They still reach only each other.
    Needs mount namespaces too, see docs/operate/gpus.md."""

    compile: bool = setting(False, DELEGATED, is_live=True, stricter=is_turned_off)
    """Let the code start this machine's programs, as `torch.compile` does with its compilers. They run in the same
    sandbox and share the limits above. Jobs with `epsilon` never may."""

    @property
    def reader_memory_bytes(self) -> int:
        """The limit of a process that reads a dataset without training a model."""
        return (self.memory_mib or MEMORY_MIB_LEAST) << 20


class LauncherSection(Struct):
    """Trains jobs with their own code on the node pool of this multi-node site, through Slurm, Kubernetes or torchrun.

    See docs/operate/many-machines.md.
    """

    command: Annotated[tuple[str, ...], LengthLimit(2 * RANKS_MAX)] = setting((), FILE_ONLY)
    """The command that runs a program once for each rank, such as `["srun", "--ntasks={processes}"]`. The program is
    appended. Empty: jobs train on this machine."""

    folder: Annotated[Path | None, absolute_path] = setting(None, FILE_ONLY, example="/shared/atoll")
    """A directory that this machine and all hosts share, at the same path. Required with `command`."""

    processes: Annotated[int, Between(1, RANKS_MAX)] = setting(1, FILE_ONLY)
    """The most ranks that a job gets."""

    threads: Annotated[int, Between(1, 512)] = setting(1, FILE_ONLY)
    """Compute threads of each rank."""

    wait_minutes: Annotated[float, Between(0.1, 10_000)] = setting(30.0, FILE_ONLY)
    """How long a round may wait in the engine's queue before this site skips it, minutes."""

    network: Literal["sealed", "open"] = setting("sealed", FILE_ONLY)
    """`sealed`: the ranks connect to each other, and lose the network before the job's code runs. `open`: code keeps
    the network, as NCCL needs, but only on datasets with `code = "approved"`."""


class SharedSection(Struct):
    """Which jobs may train here on a dataset of `atoll dataset push`. They never read this site's own datasets."""

    # Files that delegate ``training`` did not mean to let admins run code without approval.
    code: Literal["none", "approved", "signers"] = setting("approved", FILE_ONLY, is_live=True)
    """Which code may run: `none` allows the shipped recipes only, `approved` also code whose digest the operator has
    approved at this site, `signers` the code of every job that may be submitted."""

    jobs: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_NAME_OR_STAR)] = setting(
        ("*",), DELEGATED, is_live=True, stricter=allows_fewer
    )
    """Names or ids of the jobs that may train here. `["*"]` allows every job, and `[]` keeps this site out of all."""


class TrainingSection(Struct):
    """Federated learning at this site."""

    enabled: bool = setting(True, ANY_ADMIN, is_live=True, stricter=is_turned_off)
    """Take part in training jobs whose dataset is configured below, or shared. The hardware profile may forbid it."""

    # Files that delegate ``training`` did not mean to give this consent.
    plain_updates: bool = setting(False, FILE_ONLY, is_live=True)
    """Let jobs without secure aggregation use this site's datasets, as jobs of fewer than three sites must. Another
    site then gets this site's updates, which can reveal rows. A dataset's `privacy.secure_sum` overrides it; see
    docs/train/private-training.md."""

    threads: Annotated[int, Between(0, 512)] = setting(0, ANY_ADMIN)
    """Threads of one trainer. 0: as the hardware profile says."""

    memory_bytes: Annotated[int, AtLeast(0, high=1 << 50)] = setting(0, ANY_ADMIN, is_live=True)
    """Private memory of one trainer, bytes. PyTorch takes 180 MiB of it and the export of a model 400 MiB; the data and
    a few times the model's parameters come on top. 0: no limit."""

    # Needs delegation because it widens what the sandbox lets code use.
    gpu: Annotated[int, Between(-1, 63)] = setting(-1, DELEGATED)
    """Number of the GPU that training may use, as `nvidia-smi` shows it. If `CUDA_VISIBLE_DEVICES` is set and lacks
    this number, it is a position in that list, from 0, which can name a MIG slice. Models that this site serves may
    have to wait for this GPU. -1: none."""

    kept_warm_s: Annotated[float, Between(0.0, 86_400.0)] = setting(600.0, ANY_ADMIN)
    """How long PyTorch stays loaded after the last job (some 150 MiB), seconds, so that the next job or export begins
    immediately. 0: not at all."""

    jobs_kept: Annotated[int, Between(0, 10_000)] = setting(500, DELEGATED)
    """How many finished jobs keep their rounds and updates here. For older ones, only the outcome is kept (64 bytes
    each), so they can no longer be audited here."""

    notice_minutes: Annotated[float, Between(0.0, 10_000)] = setting(0.0, FILE_ONLY, is_live=True)
    """How long a job with `epsilon` and its own code waits here before it first spends budget, minutes. Meanwhile the
    site sends an alert, and `atoll status` tells you on how many rows the code fails."""

    code: CodeSection = section(CodeSection)
    shared: SharedSection = section(SharedSection)
    launcher: LauncherSection = section(LauncherSection)

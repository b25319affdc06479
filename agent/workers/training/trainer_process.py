"""The process of a trainer: it joins the job's other processes, opens its GPU, confines itself and serves requests.

The fork server starts it with PyTorch imported. It confines itself to reading the dataset and writing the job's folder
(``agent.workers.sandbox.sandbox``), and gives up the access to a data file before the job's code runs.
"""

import os
import shutil
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import distributed

from agent.drivers.datasets.data_format_detection import paths_read
from agent.drivers.processes.blocking_channel import BlockingChannel, closed_error
from agent.drivers.system.library_threads import POOL_VARIABLES, with_stacks
from agent.logic.hardware.visible_gpus import training_gpus
from agent.logic.training.trainer_messages import (
    FROM_TRAINER,
    TO_TRAINER,
    AttemptFailed,
    ForkRequest,
    Rank,
    TrainerReady,
)
from agent.workers.aggregation.parameter_files import FILE_BYTES_MAX
from agent.workers.aggregation.training_request_loop import serve_requests
from agent.workers.bundles.package_path import add_packages
from agent.workers.runtime.control_channel import TEXT_CHARS_MAX
from agent.workers.sandbox.compilers import compiler_environment, end_group_with_this_process, toolchain_paths
from agent.workers.sandbox.device_opening import OpenDevices
from agent.workers.sandbox.gpu_files import character_devices, gpu_devices, named_gpu_devices
from agent.workers.sandbox.job_network_namespace import SHARED_MEMORY
from agent.workers.sandbox.nccl import INFINIBAND, NCCL_READS
from agent.workers.sandbox.sandbox import confine, confine_further
from agent.workers.sandbox.system_call_filter import DENIED, UNCOUNTED
from agent.workers.training import gpu_start
from agent.workers.training.dataloader_patch import load_without_workers
from agent.workers.training.hugging_face.base_files import link_weights
from agent.workers.training.site_permissions import PERMISSIONS
from agent.workers.training.torch_distributed_setup import join_hosts, prepare_rank
from agent.workers.training.trainer import CODE_PREFIX, Trainer, source_folder

COMPILED = ".compiled"
"""The folder for what ``torch.compile`` builds. No other job can read or change it."""
NICENESS = 10
"""Serving and gossip have priority when the CPU is busy. It counts only among processes of one session where Linux
divides CPU time by session (sched(7), "The autogroup feature"), so no process of a site starts one.
"""


def run(channel: BlockingChannel, wanted: ForkRequest) -> None:
    """Confine the process, then serve ``channel`` until it closes; called after the fork."""
    os.nice(NICENESS)
    with suppress(OSError):  # if memory runs out, the kernel ends a trainer before the agent or a served model
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    if wanted.may_compile:
        end_group_with_this_process()
    os.environ |= dict.fromkeys(("OMP_NUM_THREADS", *POOL_VARIABLES), str(wanted.threads))
    folder, datasets = Path(wanted.folder), [Path(path) for path in (wanted.dataset, wanted.samples) if path]
    rank, gpu_files = _join_others(wanted, channel.fileno())
    device = f"cuda:{rank.local}"
    opened = _open_gpu(wanted, rank, device, gpu_files)
    packages = (Path(wanted.packages),) if wanted.packages else ()
    for package_folder in packages:
        add_packages(package_folder)
    base = (Path(wanted.base),) if wanted.base else ()
    source = _make_source_folder(folder, rank, base)
    readable, writable, devices = [*packages, *base, *opened.read], [folder], [*opened.files]
    has_network = rank.processes > 1 and rank.network != "sealed"
    has_private_network = has_network and rank.network == "private"
    has_nccl = wanted.may_use_nccl if has_private_network else has_network
    if has_nccl:
        readable += _existing(NCCL_READS)
        writable += _existing([SHARED_MEMORY])
    if has_nccl and not has_private_network:
        devices += character_devices([INFINIBAND])
    programs = [*toolchain_paths(), *packages] if wanted.may_compile else []
    # A launcher's work folder is copied back after each round, but the source folder is not.
    os.environ |= compiler_environment((folder if rank.network == "private" else source) / COMPILED)
    PERMISSIONS.has_nccl, PERMISSIONS.may_compile = has_nccl, wanted.may_compile
    PERMISSIONS.has_private_network = has_private_network
    sandbox = confine(
        read=(*(path for dataset in datasets for path in paths_read(dataset)), *readable),
        write=writable,
        devices=devices,
        memory_bytes=with_stacks(wanted.memory_bytes, wanted.threads),
        file_bytes_max=wanted.file_bytes or FILE_BYTES_MAX,
        denied={**DENIED, **UNCOUNTED},
        has_own_network=has_network,
        may_narrow=wanted.has_code,
        has_nccl=has_nccl,
        programs=programs,
        hides_sockets=has_nccl and has_private_network,
    )
    if rank.processes > 1 and rank.network == "sealed":
        distributed.barrier()  # no rank runs the job's code while another one can still make connections

    opened.check()
    if passed_over := opened.failures.get(device, "")[:TEXT_CHARS_MAX]:
        gpu_start.hide_gpu()
        print(f"warning: this site's GPU is not used: {passed_over}")  # noqa: T201 - into the job's log

    def seal(images: Sequence[Path]) -> None:
        """Close a data file to the job's code, which then sees only the table."""
        folders = [dataset for dataset in datasets if dataset.is_dir()]
        gap = confine_further(
            read=(*folders, *images, *readable),
            write=writable,
            devices=devices,
            has_own_network=has_network,
            has_nccl=has_nccl,
            programs=programs,
        )
        if gap:
            raise AttemptFailed("own code of jobs is not run at this site", why=f"it cannot be confined: {gap}")

    os.chdir(source)
    sys.path.insert(0, str(source))
    load_without_workers()
    torch.set_num_threads(1)  # others that ran before ``seal`` would keep their access to files
    used = device if opened.files and not passed_over else "cpu"
    channel.send(FROM_TRAINER.pack(TrainerReady(f"torch {torch.__version__}", sandbox, used, passed_over)))
    trainer = Trainer(
        folder,
        lambda progress: channel.send(FROM_TRAINER.pack(progress)),
        seal,
        wanted.threads,
        rank,
        partial(_exchange, channel),
    )
    serve_requests(channel, TO_TRAINER, FROM_TRAINER, trainer.answer)


def _exchange(channel: BlockingChannel, reply: object) -> tuple[object, list[int]]:
    """Answer a request whose work goes on; return the next request with its descriptors."""
    channel.send(FROM_TRAINER.pack(reply))
    if (frame := channel.receive()) is None:
        raise closed_error()
    return TO_TRAINER.unpack(frame[0]), frame[1]


def _open_gpu(wanted: ForkRequest, rank: Rank, device: str, gpu_files: Sequence[Path] | None) -> OpenDevices:
    """Open this rank's GPU, if it has one, or note why it lacks the one that it should have."""
    opened = OpenDevices(gpu_start.__name__, wanted.device)
    if gpu_files is not None:
        opened.open(device, gpu_files)
    elif wanted.gpu >= 0 and rank.network == "private":
        opened.failures[device] = (
            f"the job needs {rank.processes} GPU(s) from training.gpu = {wanted.gpu} on, which the agent's"
            " CUDA_VISIBLE_DEVICES lacks; change one of them"
        )
    return opened


def _make_source_folder(folder: Path, rank: Rank, bases: Sequence[Path]) -> Path:
    """Make a new folder for the job's code, with links to the weights of its base model."""
    source = source_folder(folder, rank)
    shutil.rmtree(source, ignore_errors=True)
    source.mkdir()
    for base in bases:
        link_weights(source, base)
    return source


def _existing(paths: Iterable[str | Path]) -> list[Path]:
    return [path for path in map(Path, paths) if path.exists()]


def _join_others(wanted: ForkRequest, channel: int) -> tuple[Rank, Sequence[Path] | None]:
    """Join the processes that train the same model; return this one's place, and its GPU's files if it gets one."""
    rank, folder = wanted.rank, Path(wanted.folder)
    if rank.network != "private":
        if count := gpu_start.provided_gpus():
            rank = replace(rank, local=rank.local % count)
        if rank.processes > 1:
            join_hosts(rank, folder)
        return rank, gpu_devices() if count else None
    # Each of several processes has a GPU of its own, and sees all of them, as with torchrun.
    gpus = training_gpus(os.environ.get("CUDA_VISIBLE_DEVICES"), wanted.gpu, rank.processes)
    os.environ.update(CUDA_DEVICE_ORDER="PCI_BUS_ID", CUDA_VISIBLE_DEVICES=",".join(gpus) or "-1")
    if rank.processes > 1:
        prepare_rank(rank, channel, has_nccl=wanted.may_use_nccl)
    for old in folder.glob(f"{CODE_PREFIX}*"):
        if not Path("/proc", old.name.removeprefix(CODE_PREFIX)).exists():
            shutil.rmtree(old, ignore_errors=True)
    return rank, [path for gpu in gpus for path in named_gpu_devices(gpu)] if gpus else None

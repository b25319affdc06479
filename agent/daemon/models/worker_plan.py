"""How many workers a site starts for each kind of model, and with which settings."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path

from agent.config.data_origins import dataset_origin
from agent.config.sections.serving import PROCESSES_MAX, RUN_THREADS_MAX, UpstreamSection
from agent.config.settings import SiteSettings
from agent.daemon.models.delayed_unloads import UNLOAD_AFTER_S
from agent.drivers.hardware.sysfs_facts import usable_memory_bytes
from agent.drivers.processes.shared_memory import SLOTS_MAX, slot_bytes
from agent.drivers.system.feature_registry import list_features
from agent.drivers.training.holdout_files import Holdout
from agent.foundation.errors import NotFound
from agent.foundation.frozen_struct import Struct
from agent.foundation.state_entries import StateFolder
from agent.logic.bundles.code_bundle import HASH_SEED
from agent.logic.hardware.runtime_settings import Hardware
from agent.logic.hardware.visible_gpus import read_pins, training_gpus
from agent.logic.serving.engine_memory import (
    describe_bytes,
    limit_adapter_slots,
    plan_adapter_slots,
    with_adapter_slots,
)
from agent.logic.serving.model_worker_assignment import worker_count
from agent.logic.serving.onnx.parallel_run_choice import quiet_runs
from agent.logic.training.origin_policy import ANYONE
from agent.wire.catalog_documents import GpuNeeds, ModelVersion
from agent.wire.engines import ENGINES, LLAMA_SERVER
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.live_settings import live
from agent.wire.model_kinds import FOLDER_KINDS, LOAD, ONNX, ModelKind
from agent.wire.worker_settings import (
    CPU_SLOTS_MIN,
    GPU_REQUIRED,
    GPU_SLOTS_MIN,
    GPU_START_S_MAX,
    LINK_REQUESTS,
    REQUESTS_MAX,
    CodeSettings,
    EngineSettings,
    LanguageSettings,
    OnnxSettings,
    UpstreamSettings,
    WorkerSettings,
)

CODE_THREADS_MIN = 4
"""A Python model's processes divide the cores, but most of them are idle most of the time."""
TEXT_PART = 8
"""By default, the machine's memory divided by this number is for the texts of a language model."""
COPIES = 2
"""Copies of an ONNX model with which a crash of a worker does not interrupt it."""
_GPU_CHOICE = {
    "-dev",
    "--device",
    "-sm",
    "--split-mode",
    "-ts",
    "--tensor-split",
    "-mg",
    "--main-gpu",
    "-ot",
    "--override-tensor",
}
"""Options with which the operator divides models among the GPUs that llama-server sees."""
DEVICE = "CUDA_VISIBLE_DEVICES"
ISOLATED = OnnxSettings(batch_rows_max=1, has_extensions=True)
"""For an ONNX model that has processes of its own, because its operators may end them."""


class Launch(Struct):
    """How one worker is started."""

    module: str
    settings: WorkerSettings
    environment: Mapping[str, str]
    """Added to the minimal one."""
    requests: int = 1
    """Requests that a dedicated worker handles at once, as far as that is known before it has loaded its model."""
    slots: int = 1
    """Requests that each of its connections to the gateway holds."""

    @property
    def gpu_start_s(self) -> float:
        """The time that it may take to open a GPU before it is ready."""
        wanted = self.settings.device.providers if isinstance(self.settings, OnnxSettings | LanguageSettings) else ()
        return 0.0 if {"CPUExecutionProvider"}.issuperset(wanted) else GPU_START_S_MAX


class WorkerPlan(Struct, kw_only=True):
    """Number and settings of all workers."""

    onnx: OnnxSettings
    code: CodeSettings
    language: LanguageSettings
    upstreams: dict[str, UpstreamSettings] = live(default_factory=dict)
    engines: dict[str, EngineSettings] = field(default_factory=dict)
    """Those that are installed, by name."""
    devices: tuple[str, ...]
    """The accelerators of each shared worker (``CUDA_VISIBLE_DEVICES``), one entry per worker; empty = any."""
    slots: int
    """Requests that each shared worker holds at once."""
    processes: int
    """Number of processes for a model whose processes answer one request at a time."""
    torch_processes: int = 1
    """As ``processes``, for a model whose processes each import PyTorch, which takes 200 MiB."""
    slot_bytes: int
    """Largest request, and largest answer."""
    providers: tuple[str, ...]
    """Execution providers in order of preference, from the hardware profile."""
    gpus: tuple[str, ...] = ()
    """As in ``Hardware``."""
    machine_bytes: int = 0
    """The memory of this machine; 0: unknown."""
    training_gpus: tuple[str, ...] = ()
    pinned_gpus: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The only GPUs that a model may use, by its name."""
    copies_min: int = 1
    copies_kept_s: float = 300.0
    """As for ``PlacementLedger``."""
    site_name: str
    """Sent as ``served_by`` in answers."""
    logs_dir: Path
    unload_after_s: float = live()
    """How long an unwanted model stays loaded, so that requests already sent for it are still answered."""
    holdouts: dict[str, Holdout] = live(default_factory=dict)
    """This site's data sets with which new versions can be evaluated."""

    @property
    def quiet_runs(self) -> int:
        """The number of simultaneous runs up to which a run may also use the idle cores; 0: never."""
        if self.onnx.quiet_threads == 1:
            return 0
        # The runs of a quiet site go to one worker, which would leave the GPUs of the others idle.
        return 1 if self.gpus else quiet_runs(self.onnx.threads * self.onnx.workers)

    @property
    def places_models(self) -> bool:
        """Whether there is a choice where to load a model."""
        return bool(self.gpus) or len(self.devices) > COPIES

    @property
    def llama_server_chooses_gpus(self) -> bool:
        """Whether the operator's options say which GPUs it uses."""
        options = self.engines.get(LLAMA_SERVER.name, EngineSettings()).options
        return any(option.partition("=")[0] in _GPU_CHOICE for option in options)

    def device_of(self, index: int) -> str:
        """Return the name under which models are placed on a shared worker's device."""
        return self.gpus[index % len(self.gpus)] if self.gpus else f"worker {index}"

    def gpus_for(self, version: ModelVersion) -> tuple[str, ...]:
        """Return the GPUs that a model may use."""
        gpus = self.pinned_gpus.get(version.name, self.gpus)
        engine = self._find_folder_engine(version)
        return gpus if engine is None else tuple(gpu for gpu in gpus if gpu in engine.gpus)

    def _find_folder_engine(self, version: ModelVersion) -> EngineSettings | None:
        return self.engines.get(version.kind.engine) if version.kind.engine in FOLDER_KINDS else None

    def find_gpu_needs(self, version: ModelVersion) -> GpuNeeds | None:
        """Return what a Hugging Face folder needs of this site's GPUs; None for other kinds."""
        if version.kind.engine not in FOLDER_KINDS:
            return None
        needs = version.gpu_needs or GpuNeeds(version.bytes)
        settings = limit_adapter_slots(self._find_folder_engine(version) or EngineSettings(), needs)
        return with_adapter_slots(needs, plan_adapter_slots(settings))

    def why_no_device(self, version: ModelVersion) -> str:
        """Say why the site's settings and hardware leave a model nothing to run on; empty if they do."""
        engine = self._find_folder_engine(version)
        if (fault := self._wrong_pin(version)) or engine is None:
            return fault
        setting = f"engines.{engine.engine}.gpus"
        mend = "correct the setting, and restart the agent"
        if unknown := [gpu for gpu in engine.gpus if gpu not in self.gpus]:
            return f"{setting} names GPU {unknown[0]}, but the site has {', '.join(self.gpus) or 'none'}; {mend}"
        if not self.gpus:
            return self._why_not_on_cpu(version, engine)
        return "" if self.gpus_for(version) else f"serving.model_gpus names no GPU for it that is in {setting}; {mend}"

    def _why_not_on_cpu(self, version: ModelVersion, engine: EngineSettings) -> str:
        if ENGINES[engine.engine].needs_gpu:
            return f"{ENGINES[engine.engine].label} needs a GPU, and this site has none; deploy the model with --gpu"
        if engine.device.is_required:
            return f"{GPU_REQUIRED}: this site has none"
        needs = self.find_gpu_needs(version)
        assert needs is not None
        limits = {"the machine has": self.machine_bytes, "serving.worker_memory_bytes allows": engine.memory_bytes}
        for limit, size in limits.items():
            if 0 < size < needs.bytes:
                return (
                    f"it needs {describe_bytes(needs.bytes)} of memory, and {limit} {describe_bytes(size)};"
                    " push it with a shorter context, or deploy it at larger sites"
                )
        return ""

    def _wrong_pin(self, version: ModelVersion) -> str:
        """Say why the operator's choice of GPUs for a model cannot be followed; empty if it can."""
        usable = self.gpus[: len(self.devices)] if version.kind.is_shared else self.gpus
        if unknown := [gpu for gpu in self.pinned_gpus.get(version.name, ()) if gpu not in usable]:
            return (
                f"serving.model_gpus names GPU {unknown[0]} for it, but its workers have {', '.join(usable) or 'none'};"
                " correct the setting, and restart the agent"
            )
        return ""

    def set_apart(self) -> Launch:
        """Return how the worker is started for an ONNX model that keeps breaking the CUDA context."""
        return Launch(ONNX.worker, replace(self.onnx, threads=1, quiet_threads=1), {}, REQUESTS_MAX)

    def shared(self, index: int) -> Launch:
        """Return how a worker for all ONNX models is started."""
        device = self.devices[index]
        return Launch(ONNX.worker, self.onnx, {DEVICE: device} if device else {})

    def dedicated(self, version: ModelVersion) -> Launch:
        """Return how a worker for this model alone is started.

        Raises:
            NotFound: it is a model of an upstream that this site does not have, or needs an engine or a feature,
                and there is none.
        """
        kind = version.kind
        module = find_worker(kind)
        environment = {"GLIBC_TUNABLES": kind.tunables} if kind.tunables else {}
        if kind is LOAD:
            environment["PYTHONHASHSEED"] = HASH_SEED
        if kind.engine:
            return self._launch_engine(module, version)
        if kind.settings != "upstream":
            settings: dict[str, WorkerSettings] = {
                "onnx": ISOLATED,
                "code": self._fit_files(version),
                "language": self.language,
                "pipeline": replace(self.language, memory_bytes=self.onnx.memory_bytes),
            }
            return Launch(module, settings[kind.settings], environment)
        if (server := self.upstreams.get(version.upstream_name)) is None:
            raise NotFound(
                f"this site has no [upstreams.{version.upstream_name}]",
                mend="push the model at a site that has it, or with --no-check",
            )
        if (key := os.environ.get(server.key_variable)) is not None:
            environment[server.key_variable] = key
        return Launch(module, server, environment, slots=LINK_REQUESTS)

    def _launch_engine(self, module: str, version: ModelVersion) -> Launch:
        if (settings := self.engines.get(version.kind.engine)) is None:
            raise NotFound(
                f"this site has no {ENGINES[version.kind.engine].label}",
                mend="push the model at a site that has it, or with --no-check",
            )
        if settings.engine == LLAMA_SERVER.name:
            return Launch(module, settings, {}, settings.requests)
        # One model must not write kernels that another one runs.
        own = replace(settings, cache_folder=str(Path(settings.cache_folder, version.name)))
        own = replace(own, gpus=())  # only the placer gives it any
        if version.gpu_needs:
            own = limit_adapter_slots(own, version.gpu_needs)
        return Launch(module, own, {}, slots=LINK_REQUESTS)

    def _fit_files(self, version: ModelVersion) -> CodeSettings:
        """The limit of a log holds for every file that a process writes, and code gets its fitted models as files."""
        if not version.more_files or version.kind.runs_library:
            return self.code
        size = version.bytes or BLOB_BYTES_MAX  # a trial does not know it
        return replace(self.code, log_bytes=max(self.code.log_bytes, size))

    def trial(self, version: ModelVersion) -> Launch:
        """Return how the worker is started that tries a model before it is published; raises as ``dedicated``."""
        if not version.kind.is_shared:
            launch = self.dedicated(version)
            if isinstance(given := launch.settings, LanguageSettings | EngineSettings):  # the CPU can try it
                return replace(launch, settings=replace(given, device=replace(given.device, is_required=False)))
            return launch
        alone = replace(
            self.onnx,
            workers=1,
            threads=1,
            quiet_threads=1,
            batch_rows_max=1,
            has_extensions=True,
            fuse_operators=False,
            compares_fusion=True,
            device=replace(self.onnx.device, is_required=False),
        )
        return replace(self.shared(-1), settings=alone)


def worker_plan(settings: SiteSettings, hardware: Hardware, site_name: str) -> WorkerPlan:
    """Derive the workers from the operator's settings and the hardware.

    The shared workers divide the threads equally, and the slots if the operator sets their number.
    """
    serving, code = settings.serving, settings.serving.code
    runs = serving.threads or hardware.inference_threads
    count = worker_count(serving.workers, accelerators=len(hardware.gpus), runs=runs)
    has_engines = "TensorrtExecutionProvider" in hardware.providers
    machine_bytes = usable_memory_bytes()
    # Second sessions would take threads or memory that the operator has limited.
    is_automatic = not (serving.threads or serving.threads_per_run or serving.worker_memory_bytes)
    text_bytes = serving.text_memory_bytes or machine_bytes // TEXT_PART
    training = settings.training
    cores = hardware.inference_threads + 1
    code_threads = max(min(cores, CODE_THREADS_MIN), cores // (code.processes or PROCESSES_MAX))
    return WorkerPlan(
        onnx=OnnxSettings(
            threads=max(1, runs // count),
            threads_per_run=serving.threads_per_run or 1,
            quiet_threads=min(hardware.run_threads, RUN_THREADS_MAX) if is_automatic else 1,
            workers=count,
            sessions_bytes=serving.sessions_bytes,
            memory_bytes=serving.worker_memory_bytes,
            gpu_memory_bytes=serving.gpu_memory_bytes,
            fuse_operators=serving.fuse_operators,
            batch_rows_max=serving.batch_rows_max,
            batch_delay_s=serving.batch_delay_ms / 1000,
            batch_preferred=serving.batch_preferred,
            batch_models=serving.batch_models,
            engines=str(settings.state_dir / StateFolder.ENGINES) if has_engines else "",
            device=settings.hardware.device_settings(hardware.providers),
        ),
        code=CodeSettings(code.memory_mib << 20, code.log_mib << 20, str(settings.packages_dir), threads=code_threads),
        language=LanguageSettings(
            cache_bytes=text_bytes,
            gpu_cache_bytes=serving.text_memory_bytes,
            threads=serving.threads or hardware.run_threads,
            gpu_memory_bytes=serving.gpu_memory_bytes,
            device=settings.hardware.device_settings(hardware.providers if hardware.gpus else ()),
            answer_bytes_max=serving.request_bytes_max,
        ),
        upstreams={
            name: _upstream(part, settings.state_dir / StateFolder.CACHE_OWNERS / name)
            for name, part in settings.upstreams.items()
        },
        engines=_plan_engines(settings, hardware, text_bytes),
        devices=_devices(count, hardware.gpus),
        slots=-(-serving.slots // count) or _slots(runs, count, has_gpus=bool(hardware.gpus)),
        processes=code.count_processes(),
        torch_processes=code.processes or 1,
        slot_bytes=slot_bytes(serving.request_bytes_max),
        providers=hardware.providers,
        gpus=hardware.gpus,
        machine_bytes=machine_bytes,
        training_gpus=training_gpus(
            ",".join(hardware.gpus), training.gpu if training.enabled else -1, training.code.processes
        ),
        pinned_gpus=read_pins(serving.model_gpus),
        copies_min=min(COPIES, serving.workers or 1),
        copies_kept_s=serving.copies_kept_s,
        site_name=site_name,
        logs_dir=settings.model_logs_dir,
        unload_after_s=serving.queue_max_s + UNLOAD_AFTER_S,
        holdouts={
            name: Holdout(
                dataset.path,
                () if dataset.privacy.epsilon_total else dataset.models or (),  # a verdict has no noise
                dataset.query,
                dataset.holdout,
                dataset.code,
                settings.training.code.reader_memory_bytes,
                not ANYONE.may_get([dataset_origin(settings, name)]),  # every member reads why a model was refused
                dataset.local_data().minimum,
                dataset.local_data().notation,
            )
            for name, dataset in settings.datasets.items()
        },
    )


def _plan_engines(settings: SiteSettings, hardware: Hardware, text_bytes: int) -> dict[str, EngineSettings]:
    serving = settings.serving
    engines = {}
    for name, program in settings.find_engines().items():
        section = settings.engines.get(name)
        common = section or serving.llama_server
        engines[name] = EngineSettings(
            program,
            text_bytes,
            serving.threads or hardware.run_threads,
            common.requests,
            common.options,
            serving.worker_memory_bytes,
            device=settings.hardware.device_settings(),
            timeouts=common.timeouts.for_worker(),
            engine=name,
            work_folder=str(settings.state_dir / StateFolder.ENGINES / "unpacked"),
        )
        if section is not None:
            engines[name] = replace(
                engines[name],
                gpus=section.gpus or hardware.gpus,
                adapters=section.adapters,
                adapter_rank_max=section.adapter_rank_max,
                cache_folder=str(settings.state_dir / StateFolder.ENGINES / name),
                variables=section.variables,
            )
    return engines


def _slots(runs: int, workers: int, *, has_gpus: bool) -> int:
    """Return the default slots of one worker: two for each thread, so that the next request is always there."""
    if has_gpus:  # each takes what the machine would take without GPUs, because a busy model may be on only one
        without = worker_count(0, accelerators=0, runs=runs)
        return max(GPU_SLOTS_MIN, without * _slots(runs, without, has_gpus=False))
    return min(max(CPU_SLOTS_MIN, 2 * (runs // workers)), SLOTS_MAX // workers)


def _upstream(part: UpstreamSection, owners_folder: Path) -> UpstreamSettings:
    key_file = "" if part.key_file is None else str(part.key_file)
    return UpstreamSettings(
        part.url,
        key_file,
        part.public,
        part.key_variable,
        part.requests,
        part.more_urls,
        part.timeouts.for_worker(),
        allows_plain_http=part.plain_http,
        is_cache_shared=part.shared_cache,
        owners_folder=str(owners_folder),
    )


def _devices(count: int, gpus: Sequence[str]) -> tuple[str, ...]:
    """The GPU of each worker, in turn; with one GPU or none, no restriction."""
    if len(gpus) <= 1:
        return ("",) * count
    return tuple(gpus[index % len(gpus)] for index in range(count))


def find_worker(kind: ModelKind) -> str:
    """Return the module that runs the models of a kind; raise ``NotFound`` if this program lacks its feature."""
    if kind.worker:
        return kind.worker
    for feature in list_features():
        for worker in feature.manifest.models.workers:
            if worker.kind == kind.name:
                return feature.qualify(worker.module)
    raise NotFound(
        f"this site's program has no worker for models of the kind {kind.name}",
        mend="push the model at a site that has it, or with --no-check",
    )

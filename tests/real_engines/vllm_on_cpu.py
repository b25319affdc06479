"""A platform plugin with which the ordinary wheel of vLLM computes on a CPU, with ``vllm_kernels``.

All else is vLLM's own: parser, API server, core process, scheduler, prefix cache, models, LoRA, metrics and errors.
"""

# ruff: noqa: PLC0415 - vLLM cannot be imported while it looks for its platform
import os


def name_platform():
    os.environ.setdefault("VLLM_CPU_OMP_THREADS_BIND", "nobind")
    os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")  # otherwise the first request with logprobs waits for g++
    os.environ.setdefault("VLLM_CPU_KVCACHE_SPACE", "1")  # GiB; otherwise it takes its share of the machine's memory
    return "vllm_on_cpu.OnCpu"


def __getattr__(name):
    if name != "OnCpu":
        raise AttributeError(name)
    from vllm.platforms.cpu import CpuPlatform
    from vllm.platforms.interface import CpuArchEnum

    class OnCpu(CpuPlatform):
        get_cpu_architecture = classmethod(lambda _: CpuArchEnum.OTHER)
        import_kernels = classmethod(lambda _: None)
        get_device_communicator_cls = classmethod(
            lambda _: "vllm.distributed.device_communicators.base_device_communicator.DeviceCommunicatorBase"
        )

        @classmethod
        def check_and_update_config(cls, config):
            from vllm.config import CompilationMode

            config.compilation_config.mode = CompilationMode.NONE
            config.compilation_config.custom_ops[:] = ["none"]
            config.kernel_config.enable_jit_warmup = False
            super().check_and_update_config(config)
            if config.parallel_config.world_size == 1:  # as on one GPU
                config.parallel_config.distributed_executor_backend = "uni"
            os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"  # saves a second import

    OnCpu.__qualname__ = "OnCpu"
    globals()["OnCpu"] = OnCpu
    return OnCpu

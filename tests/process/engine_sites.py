"""Two real sites, of which one has a real engine. vLLM and SGLang get pretended GPUs, and compute on the CPU."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from daemon_cluster import ATOLL, Daemon, that_met, wait_for

from tests import llama_cpp_programs
from tests.real_engines.installation import REAL_ENGINES, settings_for
from tests.stand_in_cuda import build_driver

BUILT_IN = "built-in"
"""The other engines have the names of ``--engine``."""
START_S = 900
"""An engine's start takes a CPU minute."""


def give_engine(site: Daemon, engine: str, more: str = "", gpus: int = 1) -> None:
    """Write the settings of a site that does not run yet; ``more`` continues the engine's section."""
    serving = f"[serving]\nthreads = 1\ntext_memory_bytes = {256 << 20}\n"
    if engine in REAL_ENGINES:
        give_gpu(site, settings_for(engine, more), gpus)
    elif engine == "transformers":
        program = Path(sys.executable).with_name("transformers")
        site.configure(f'{serving}[engines.transformers]\nprogram = "{program}"\n{more}')
    elif engine == "llama-server":
        site.configure(f'{serving}[serving.llama_server]\nprogram = "{llama_cpp_programs.program()}"\n{more}')
    else:
        assert engine == BUILT_IN
        site.configure(serving + more)


def give_gpu(site: Daemon, settings: str, gpus: int = 1) -> None:
    """Write these settings for a site with pretended GPUs. Each model of an engine takes one."""
    site.configure(f'[hardware]\nprofile = "generic-nvidia"\n{settings}')
    driver = build_driver(site.folder / "cuda", mib=24_000)
    devices = ",".join(f"GPU-{number}" for number in range(gpus))
    site.program = ("env", f"LD_LIBRARY_PATH={driver.parent}", f"CUDA_VISIBLE_DEVICES={devices}", *ATOLL)


@contextmanager
def rack_and_shop(engine: str, more: str = "", gpus: int = 1) -> Iterator[list[Daemon]]:
    """Run a site with the engine, and one that forwards requests to it."""

    def settings(site: Daemon) -> None:
        if site.name == "rack":
            give_engine(site, engine, more, gpus)

    with that_met({"rack": "DE", "shop": "DE"}, settings) as sites:
        yield sites


def push(rack: Daemon, path: Path, name: str, *options: str, ok: bool = True):
    """Push a model to this site alone, and wait until it is ready there."""
    words = "model", "push", str(path), "--name", name, "--sites", rack.name, *options
    return rack.cli(*words, ok=ok, timeout_s=START_S)


def wait_until_known(shop: Daemon, name: str) -> None:
    """Wait until a site has learned that another one serves the model."""

    def is_ready() -> bool:
        (model,) = shop.get("/1/models", model=name)["models"]
        return any(place["state"] == "ready" for place in model["sites"])

    wait_for(is_ready, 60, f"{shop.name} knows {name}", [shop])

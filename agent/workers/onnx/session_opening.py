"""Makes a model's sessions from its files, with or without fused operators, and with one thread or several."""

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.onnx.operator_fusion import with_fused_operators
from agent.workers.onnx.providers import open_session
from agent.workers.onnx.rounding_check import agrees
from agent.workers.runtime.engine_cache import engine_options
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.onnx_extensions import NeedsOwnProcess, extensions_library, uses_extensions
from agent.workers.runtime.session import CPU_PROVIDER, ModelSession
from agent.workers.runtime.smoke_tests import check_golden


class SessionOpener(Struct):
    """The settings of a worker's sessions. ``content`` is always the graph of ``source``, with tensors only."""

    gpu_memory_bytes: int = 0
    """GPU memory limit of each session; 0: none."""
    threads_per_run: int = 1
    quiet_threads: int = 1
    """The number of threads for a run in a second session."""
    has_fusion: bool | None = None
    """Whether to fuse operators for the CPU; None: as ``Source.may_fuse`` says."""
    engines: Path | None = None
    """Folder that keeps TensorRT's engines (``engine_cache``)."""
    has_extensions: bool = False
    """Whether models may use ``onnx_extensions``, which can end the process."""

    def first(self, source: Source, content: bytes) -> tuple[ModelSession, tuple[str, ...], bool]:
        """Return the session, why each preferred execution provider was skipped, and whether it is fused.

        Raises:
            LoadRefused, Malformed: the model cannot be served.
        """
        providers, library = source.providers, ""
        if uses_extensions(content):
            if not self.has_extensions:
                raise NeedsOwnProcess("the model's operators may end the process")
            providers, library = (), extensions_library()
        has_fusion = source.may_fuse if self.has_fusion is None else self.has_fusion
        is_on_cpu = {CPU_PROVIDER}.issuperset(providers)
        if has_fusion and is_on_cpu and (fused := self._fused(source, content, library)):
            return fused, (), True
        return *self._open(source, content, providers, library), False

    def second(self, source: Source, content: bytes, first: ModelSession, *, is_fused: bool) -> ModelSession | None:
        """Return a session like ``first`` with ``quiet_threads``; None if its answers are not the same.

        Raises:
            LoadRefused, Malformed: as ``first``.
        """
        content = with_fused_operators(content) if is_fused else content
        session, _ = self._open(source, content, threads=self.quiet_threads)
        session.has_run |= first.has_run
        is_same = agrees(session, first) is not False
        for opened in (first, session):
            opened.shrink()
        return session if is_same else None

    def may_fuse(self, source: Source, content: bytes, plain: ModelSession) -> bool:
        """Whether the model has operators to fuse, and then gives the answers of ``plain`` up to rounding."""
        if uses_extensions(content):  # random inputs may end the process
            return False
        with contextlib.suppress(AtollError, MemoryError):
            if (fused := self._fused(source, content)) is not None:
                if plain.providers[0] != CPU_PROVIDER:
                    plain, _ = self._open(source, content)
                return agrees(fused, plain) is True
        return False

    def _fused(self, source: Source, content: bytes, library: str = "") -> ModelSession | None:
        """None if there is nothing to fuse, or the result is refused: each processor rounds in its own way."""
        if (fused := with_fused_operators(content)) is not content:
            with contextlib.suppress(LoadRefused):
                return self._open(source, fused, library=library)[0]
        return None

    def _open(
        self, source: Source, content: bytes, providers: Sequence[str] = (), library: str = "", threads: int = 0
    ) -> tuple[ModelSession, tuple[str, ...]]:
        """Return what ``open_session`` does, if the session answers the golden question."""
        with source.mapped_weights() as weights:
            build = partial(
                ModelSession,
                gpu_memory_bytes=self.gpu_memory_bytes,
                weights=weights,
                threads_per_run=threads or self.threads_per_run,
                extensions=library,
                engine_cache=engine_options(self.engines, source.id, source.name) if self.engines else {},
            )
            session, skipped = open_session(content, source.name, source.version, providers, build=build)
        check_golden(session, source.golden)
        return session, skipped

"""Trains a job's model for a round, with the code's ``train``, the default loop or DP-SGD; holds what outlives it."""

import gc
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from agent.logic.bundles.code_bundle import RUN
from agent.logic.training.code_report_filter import NEEDS_RUN, NO_BATCH, NO_LOOP, OWN_LOOP, RUN_WITH_EPSILON
from agent.logic.training.trainer_messages import AttemptFailed, Rank, TrainRequest
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span, Work
from agent.workers.data.column_table import ColumnTable
from agent.workers.training import checkpoints
from agent.workers.training.batch_sources import Division, Iteration
from agent.workers.training.data_parallel import Processes
from agent.workers.training.data_positions import DataPositions
from agent.workers.training.default_loop import train_in_steps, train_locally
from agent.workers.training.earlier_models import EarlierModels
from agent.workers.training.early_attempt import Dropped, EarlyAttempt
from agent.workers.training.fedprox import proximal_term
from agent.workers.training.job_code import JobCode
from agent.workers.training.kept_model import KeptModel
from agent.workers.training.private_steps import PrivateSteps
from agent.workers.training.round_steps import RoundSteps
from agent.workers.training.run import Run
from agent.workers.training.saved_states import SavedStates
from agent.workers.training.shared_samples import SharedSamples
from agent.workers.training.site_arguments import site_arguments
from agent.workers.training.torch_distributed_setup import connect, process_group_for
from agent.workers.training.training_check import TrainingCheck

RESTARTED = "round {}: run.keep makes its objects anew at this site, and restores what it has saved of their state"
NO_STEPS = (
    "note: train has used neither run.batches nor an optimizer of torch.optim, so with overlap it gets the last round's"
    " result only when it returns, and may learn worse; see docs/train/your-code.md"
)
NO_OVERLAP = "note: overlap has no effect at this site, because a train with several processes needs run for it"


@dataclass(frozen=True, slots=True)
class Attempt:
    """What one attempt at a round starts from."""

    request: TrainRequest
    model: nn.Module
    data: object
    """What ``load`` has returned, or the site's ``SharedSamples``."""
    rows: int
    """Those of a private dataset."""
    seed: int
    correction: Sequence[Tensor] = ()
    """SCAFFOLD's, as for ``train_locally``."""
    early: EarlyAttempt | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """How much was trained."""

    steps: int = 0
    """Those of the default loop."""
    work: Work | None = None
    """None for jobs that earlier releases could run, whose updates are weighted as they were."""
    spans: tuple[Span, ...] = ()
    """The samples of a shared dataset that were used."""


class LocalRounds:
    """The rounds of one job in one process."""

    def __init__(
        self,
        job: Job,
        code: JobCode,
        *,
        folder: Path,
        rank: Rank,
        cycle: int,
        secret: bytes,
        private: PrivateSteps,
        advanced: Callable[..., None],
    ) -> None:
        """``secret``: decides the order of private samples. ``advanced``: as for ``RoundSteps``; work is optional.

        ``cycle``: that of a standing job.

        Raises:
            AttemptFailed: the code's ``train`` cannot do what the job asks for.
        """
        self._job, self._code, self._folder, self._rank = job, code, folder, rank
        self._secret, self._private, self._advanced = secret, private, advanced
        self._own = code.function("train")
        self.takes_run = code.takes_run(job)
        self._check_code()
        self.kept: KeptModel | None = None
        self.earlier = EarlierModels(keeps_state=not job.privacy.epsilon)
        device = torch.device("cuda", rank.local) if self.takes_run and torch.cuda.is_available() else "cpu"
        saved = SavedStates(folder, rank, cycle, torch.device(device), self._note_once)
        self.run = Run(rank, torch.device(device), saved)
        self._check = TrainingCheck(rank)
        self._iterations: dict[int, Iteration] = {}
        self._last_round = 0
        self._notes: set[str] = set()
        """Those that the job's log has."""

    @property
    def keeps_model(self) -> bool:
        """Whether the model is built once. In jobs of earlier releases, code may rely on getting a new one."""
        return self._trains_in_steps or self.keeps_model_without_run

    @property
    def keeps_model_without_run(self) -> bool:
        """Whether the model is kept only for ``overlap``, so that the code still moves it to its device itself.

        With several processes, such code would shard the model again, and they might not make the same steps.
        """
        return bool(self._job.overlap) and not self._trains_in_steps and self._rank.processes == 1

    @property
    def _trains_in_steps(self) -> bool:
        return self.takes_run or (self._own is None and self._job.is_split)

    def check_can_begin_early(self) -> bool:
        """Return whether the last round's model is there to go on with; if it never is, the job's log says so."""
        if not self.keeps_model:
            self._note_once(NO_OVERLAP)
        return self.keeps_model and self.kept is not None

    def forget(self) -> None:
        """Drop the model and all that the code keeps, as a restart would."""
        had_model, self.kept, self._iterations = self.kept is not None, None, {}
        self.run.forget()
        if had_model:
            gc.collect()  # the next model needs its memory, and optimizers are in reference cycles

    def train(self, attempt: Attempt) -> Outcome:
        """Train the attempt's model in place.

        Raises:
            AttemptFailed: the code has failed, or has not drawn the round's batches.
            Dropped: it was an early attempt, of which nothing is stored.
        """
        try:
            outcome = self._train(attempt)
            self._finish_early(attempt)
        except Dropped:
            self.run.drop_round()
            attempt.model.zero_grad()
            raise
        return outcome

    def _finish_early(self, attempt: Attempt) -> None:
        """Wait for the last round's result, if the training was over before it came."""
        if attempt.early is not None:
            if not attempt.early.has_stepped:
                self._note_once(NO_STEPS)
            attempt.early.finish()

    def _note_once(self, note: str) -> None:
        if note not in self._notes and self._rank.number == 0:
            print(note)  # noqa: T201 - into the job's log
        self._notes.add(note)

    def _train(self, attempt: Attempt) -> Outcome:
        job, request = self._job, attempt.request
        start: list[object] = [request.round, request.start, request.site_seed, attempt.rows]
        if request.spans:
            start += [request.spans, request.quota]
        checkpoint = checkpoints.path_for(self._folder, *start)
        if request.round <= self._last_round:
            attempt.model.zero_grad()  # the attempt that left them has been discarded
        elif self.keeps_model_without_run:
            attempt.model.zero_grad()  # a new model would have none
        self._last_round = request.round
        with (
            checkpoints.removed_after(checkpoint) if self._rank.number == 0 else nullcontext(),
            self._code.reported(),
            proximal_term(attempt.model, 0.0 if job.privacy.is_dp_sgd else job.proximal),
            self.earlier.watching(attempt.model) if self._own else nullcontext(),
        ):
            if job.privacy.is_dp_sgd:
                self._train_with_dp_sgd(attempt, checkpoint)
                return Outcome()
            if self._trains_in_steps:
                return self._train_in_steps(attempt, checkpoint)
            if self._own is None:
                return self._train_for_epochs(attempt, checkpoint)
            if isinstance(attempt.data, SharedSamples):
                return self._train_on_all_samples(attempt, attempt.data, checkpoint)
            self._call_train(attempt, attempt.data, checkpoint)
            return Outcome()

    def _check_code(self) -> None:
        """The submission sees only a ``train`` that is written out in the source."""
        job, takes_run = self._job, self.takes_run
        if self._own is not None and job.correction == "scaffold":
            raise AttemptFailed(OWN_LOOP, mend="leave out correction, or train", summary=OWN_LOOP)
        if takes_run and job.privacy.epsilon:
            raise AttemptFailed(RUN_WITH_EPSILON, summary=RUN_WITH_EPSILON)
        if self._own is not None and not takes_run and not job.shared_name and (job.round_steps or job.round_seconds):
            raise AttemptFailed(NEEDS_RUN, summary=NEEDS_RUN)

    def _train_in_steps(self, attempt: Attempt, checkpoint: Path) -> Outcome:
        """There are no checkpoints: an interrupted round begins again, from the same parameters and samples."""
        job, positions = self._job, DataPositions(self._folder, attempt.request.round, self._secret)
        steps = RoundSteps(
            job,
            attempt.request,
            rank=self._rank,
            positions=positions,
            load=self._load,
            earlier=self._iterations,
            advanced=self._advanced,
            early=attempt.early,
        )
        if self._own is None:
            processes = Processes(self._rank.number, self._rank.processes)
            with processes.connected(attempt.model):
                train_in_steps(attempt.model, attempt.data, job, steps, attempt.correction, processes)
                work = steps.finish()
        else:
            self._call_train_with_run(attempt, steps, checkpoint)
            work = steps.finish()
        if not steps.has_looped and (job.shared_name or job.round_steps or job.round_seconds):
            raise AttemptFailed(NO_LOOP, summary=NO_LOOP)
        has_no_shared_sample = isinstance(attempt.data, SharedSamples) and not attempt.data.used
        if steps.has_looped and (not steps.drawn or has_no_shared_sample):
            raise AttemptFailed(NO_BATCH, summary=NO_BATCH)
        self._finish_early(attempt)  # one that is dropped must not move the positions
        self._iterations = steps.iterations
        if self._rank.number == 0:
            positions.store(steps.drawn)
        return Outcome(steps.drawn, work, attempt.data.used_spans() if isinstance(attempt.data, SharedSamples) else ())

    def _call_train_with_run(self, attempt: Attempt, steps: RoundSteps, checkpoint: Path) -> None:
        assert self._own is not None, "the caller checks it"
        if self._rank.number == 0:  # it would hold samples that the round draws again
            checkpoints.remove(self._folder.glob(f"{checkpoint.name}*"))
        if self._rank.processes > 1:
            connect()  # the group stays, for wrappers that the code keeps
        self.run.begin_round(steps)
        if self.run.is_restarted and self._rank.number == 0:
            print(RESTARTED.format(steps.round))  # noqa: T201 - into the job's log
        more = site_arguments(self._own, checkpoint, steps.round) | {RUN: self.run}
        with self._check.watching(attempt.model):
            self._own(attempt.model, attempt.data, **more | self._code.arguments)
        self.run.end_round()
        if self.earlier.find_trained() is None:  # otherwise the trainer trains that model again
            self._check.check(attempt.model, steps.drawn)

    def _train_for_epochs(self, attempt: Attempt, checkpoint: Path) -> Outcome:
        model, processes = attempt.model, Processes(self._rank.number, self._rank.processes)
        room_bytes = attempt.request.room_bytes if self._rank.number == 0 else 0  # the others only read it
        saved = checkpoints.Checkpoints(checkpoint, model, room_bytes)
        with processes.connected(model):
            steps = train_locally(
                model, attempt.data, self._job, attempt.seed, attempt.correction, self._advanced, saved, processes
            )
        return Outcome(steps)

    def _train_on_all_samples(self, attempt: Attempt, samples: SharedSamples, checkpoint: Path) -> Outcome:
        """Code without ``run`` cannot be stopped, so all the samples that it gets count as used."""
        began_at = time.monotonic()
        division = Division(attempt.request.quota or samples.total, self._rank)
        table = samples.take(division.next_rows(samples.total))
        if table is None:
            raise AttemptFailed(NO_BATCH, summary=NO_BATCH)
        self._call_train(attempt, self._load(table), checkpoint)
        seconds = time.monotonic() - began_at - (attempt.early.paused_s if attempt.early else 0.0)
        return Outcome(work=Work(samples.used, "samples", 0, seconds), spans=samples.used_spans())

    def _train_with_dp_sgd(self, attempt: Attempt, checkpoint: Path) -> None:
        def run_own_loop(data: object) -> None:
            # The steps of an interrupted attempt would come on top of those that the round pays for.
            checkpoints.remove(self._folder.glob(f"{checkpoint.name}*"))
            self._call_train(attempt, data, checkpoint)

        own_loop = None if self._own is None else run_own_loop
        self._private.train(self._job, attempt.model, attempt.request, self._advanced, own_loop)

    def _call_train(self, attempt: Attempt, data: object, checkpoint: Path) -> None:
        assert self._own is not None, "the callers check it"
        more = site_arguments(self._own, checkpoint, attempt.request.whole_round or attempt.request.round)
        following = nullcontext() if attempt.early is None else attempt.early.following_optimizers()
        with process_group_for(attempt.model, is_kept=False), following:
            self._own(attempt.model, data, **more | self._code.arguments)

    def _load(self, table: ColumnTable) -> Any:
        load = self._code.function("load")
        return table if load is None else load(table)

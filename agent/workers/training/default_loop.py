"""The default training and evaluation, for jobs whose code has no ``train`` or ``evaluate``.

Both take ``(inputs, targets)``, two tensors of one length, or a ``Dataset`` of such pairs. Integer targets are classes,
of which the model gives one number each; floats are values. Inputs of type uint8 or uint16 are scaled to 0 to 1, a
block at a time.

They run on the device of the model. SGD is written out here because ``torch.optim`` loads PyTorch's compiler on its
first step (1.5 s, 130 MiB).
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from agent.logic.training.code_report_filter import DIVERGED, MISSING_VALUES, NOT_PAIRS
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.data.images.image_dataset import ImageDataset
from agent.workers.data.samples import collated, is_dataset
from agent.workers.training.batch_forms import rows_of_tensor
from agent.workers.training.checkpoints import Checkpoints
from agent.workers.training.data_parallel import PART_ROWS_MIN, Processes
from agent.workers.training.metric_counting import Counted, count_classes, count_values
from agent.workers.training.model_outputs import prediction
from agent.workers.training.round_steps import RoundSteps
from agent.workers.training.shared_samples import SharedSamples

BLOCK_BATCHES = 64
"""Batches converted to floats at a time: 6 MiB at batch 32 of 28 x 28."""
EVALUATION_BATCH = 2048
PARTS_CHECKED_MAX = 100
"""A longer list holds samples, of which only the first ones are checked."""
PIXEL_MAX = {torch.uint8: 255.0, torch.uint16: 65535.0}


def train_locally(
    model: nn.Module,
    data: object,
    job: Job,
    seed: int,
    correction: Sequence[Tensor] = (),
    advanced: Callable[[float], object] = lambda _: None,
    checkpoints: Checkpoints | None = None,
    processes: Processes | None = None,
) -> int:
    """Train the model in place for the job's local epochs; return the number of steps.

    ``seed``: for the order of the samples. ``correction``: added to each step's gradients, in the order of the
    parameters that are trained. ``advanced``: called after each step with the completed share of all steps.
    ``checkpoints``: where to begin, and where to note how far the training is. ``processes``: that train together.

    Raises:
        AttemptFailed: the data are not ``(inputs, targets)``.

    Source: McMahan et al. 2017, Algorithm 1, ClientUpdate.
    """
    count, is_lazy = count_of(data), is_dataset(data)
    processes = processes or Processes()
    processes.check_batch(job.batch)
    generator = torch.Generator().manual_seed(seed)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    device = device_of(model)
    # BatchNorm fails with a single sample, which may be left for the last batch.
    has_norm = any(isinstance(module, _BatchNorm) for module in model.modules())
    least = 2 if has_norm and job.batch > 1 else 1
    done, batches_all = 0, job.epochs * math.ceil(count / job.batch)
    begun, steps = (0, 0) if checkpoints is None else checkpoints.restore()
    for _ in range(job.epochs):
        order = torch.randperm(count, generator=generator)
        # A Dataset may draw random numbers, which a checkpoint must not be ahead of.
        for block in torch.split(order, (1 if is_lazy else BLOCK_BATCHES) * job.batch) if count else ():
            if (after := done + math.ceil(len(block) / job.batch)) <= begun:
                done = after  # the checkpoint has all of it
                continue
            every = torch.split(block, job.batch)
            own = [processes.part_of(tensor) for tensor in every]
            rows, sizes = torch.cat(own), [len(tensor) for tensor in own]
            inputs, targets = pairs_of(data, rows)
            batches = torch.split(scaled(inputs.to(device)), sizes)
            wanted = torch.split(targets.to(device), sizes)
            for all_rows, batch, answers in zip(every, batches, wanted, strict=True):
                done += 1
                if done <= begun:
                    continue
                if len(all_rows) >= least:
                    factor = processes.begin_batch(len(all_rows), len(batch))
                    gradients = _gradients(_batch_loss(model, batch, answers, job, factor), trained, factor)
                    _step(trained, processes.mean(gradients), job, correction)
                    steps += 1
                advanced(done / batches_all)
                if checkpoints is not None:
                    checkpoints.save_if_due(done, steps, batches_all)
    return steps


def train_in_steps(
    model: nn.Module, data: object, job: Job, steps: RoundSteps, correction: Sequence[Tensor], processes: Processes
) -> None:
    """As ``train_locally``, for a job with a shared dataset or a length of rounds; ``steps`` gives the batches."""
    is_shared = isinstance(data, SharedSamples)
    if not is_shared:
        count_of(data)  # it explains data of another form
    processes.check_batch(job.batch)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    norms = [module for module in model.modules() if isinstance(module, _BatchNorm)]
    device = device_of(model)
    for batch in steps.draw(data, select=pairs_of, part_rows_min=PART_ROWS_MIN):
        inputs, targets = pairs_of(batch.value, slice(count_of(batch.value))) if is_shared else batch.value
        factor = processes.begin_batch(batch.rows, batch.own_rows)
        # BatchNorm cannot train on a single sample, but each sample that is drawn counts as used.
        for norm in norms:
            norm.train(len(inputs) > 1 or job.batch == 1)
        loss = _batch_loss(model, scaled(inputs.to(device)), targets.to(device), job, factor)
        _step(trained, processes.mean(_gradients(loss, trained, factor)), job, correction)
        steps.report(loss, None)


def evaluate(model: nn.Module, data: object, batch: int = EVALUATION_BATCH) -> Counted:
    """Evaluate the model on the hold-out, with the built-in metrics.

    ``batch`` is the batch size for a ``Dataset``, whose samples may be large.

    Raises:
        AttemptFailed: the data are not ``(inputs, targets)``, or no loss can be computed.
    """
    blocks = scored(model, data, batch)
    try:
        if (first := next(blocks, None)) is None:
            return count_classes(())
        counted = count_values if first[1].is_floating_point() else count_classes
        return counted(chain([first], blocks))
    except AttemptFailed:
        check_complete(data)
        raise


def scored(model: nn.Module, data: object, batch: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Return the model's outputs and the targets, for some rows at a time; arguments and errors as for ``evaluate``."""
    count, device = count_of(data), device_of(model)
    size = batch if is_dataset(data) else EVALUATION_BATCH
    pairs = (pairs_of(data, slice(at, at + size)) for at in range(0, count, size))
    return ((prediction(model(scaled(some.to(device)))).cpu(), wanted.cpu()) for some, wanted in pairs)


def check_complete(data: object) -> None:
    """Name the usual reason for results that are not finite.

    Raises:
        AttemptFailed: a tensor in ``data`` has missing values.
    """
    if isinstance(data, tuple | list):
        for part in data[:PARTS_CHECKED_MAX]:
            check_complete(part)
    elif isinstance(data, Tensor) and data.is_floating_point() and data.isnan().any():
        raise AttemptFailed(MISSING_VALUES, mend="replace them in load, e.g. with nan_to_num()", summary=MISSING_VALUES)


def scaled(inputs: Tensor) -> Tensor:
    """Turn pixels of 8 or 16 bits into floats from 0 to 1; other tensors stay as they are."""
    return inputs.float().div_(PIXEL_MAX[inputs.dtype]) if inputs.dtype in PIXEL_MAX else inputs


def device_of(model: nn.Module) -> torch.device:
    """Where the model's parameters are."""
    return next((parameter.device for parameter in model.parameters()), torch.device("cpu"))


def count_of(data: object) -> int:
    """Return the number of samples.

    Raises:
        AttemptFailed: the data are not ``(inputs, targets)``.
    """
    match data:
        case (Tensor() as inputs, Tensor() as targets) if len(inputs) == len(targets):
            return len(inputs)
        case _ if is_dataset(data):
            return len(data)
        case _:
            raise _not_pairs()


def pairs_of(data: Any, rows: Tensor | slice) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of some rows."""
    if not is_dataset(data):
        return rows_of_tensor(data[0], rows), rows_of_tensor(data[1], rows)
    numbers = [*range(len(data))[rows]] if isinstance(rows, slice) else rows.tolist()
    samples = data.batch(numbers) if isinstance(data, ImageDataset) else [data[row] for row in numbers]
    if not all(isinstance(sample, tuple | list) and len(sample) == 2 for sample in samples):  # noqa: PLR2004 - pairs
        raise _not_pairs()
    if any(isinstance(part, Mapping) for part in samples[0]):  # boxes, which cannot be joined
        raise _not_pairs()
    match [collated(parts) for parts in zip(*samples, strict=True)]:
        case (Tensor() as inputs, Tensor() as targets):
            # Python's floats are joined as float64.
            return inputs, targets.float() if isinstance(samples[0][1], float) else targets
        case _:
            raise _not_pairs()


def _not_pairs() -> AttemptFailed:
    mend = "return them from load, or define train and evaluate"
    return AttemptFailed(NOT_PAIRS, mend=mend, summary=NOT_PAIRS)


def _loss(outputs: Tensor, targets: Tensor) -> Tensor:
    if targets.is_floating_point():
        return nn.functional.mse_loss(outputs.reshape(targets.shape), targets)
    return nn.functional.cross_entropy(*logits_and_classes(outputs, targets))


def logits_and_classes(outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return the arguments of the cross-entropy. A single logit for a row is that of the second of two classes."""
    if outputs.numel() == targets.numel() == len(targets):
        return nn.functional.pad(outputs.reshape(-1, 1), (1, 0)), targets.flatten().long()
    return outputs, targets.long()


def _batch_loss(model: nn.Module, batch: Tensor, answers: Tensor, job: Job, factor: float) -> Tensor:
    is_half = job.precision == "bf16"
    with torch.autocast(batch.device.type, torch.bfloat16) if is_half else nullcontext():
        loss = _loss(prediction(model(batch)), answers)
    # A huge label can leave finite parameters, from which no later cycle would recover.
    if job.repeat and not job.privacy.epsilon and factor and loss.isinf():
        raise AttemptFailed("training diverged", why="a loss is infinite", summary=DIVERGED)
    return loss


def _gradients(loss: Tensor, trained: list[nn.Parameter], factor: float) -> Sequence[Tensor]:
    """Return the gradients of the loss times ``factor``."""
    loss = loss if factor == 1.0 else loss * factor
    return torch.autograd.grad(loss, trained, allow_unused=True, materialize_grads=True)


def _step(trained: list[nn.Parameter], gradients: Sequence[Tensor], job: Job, correction: Sequence[Tensor]) -> None:
    """Make a step of SGD."""
    with torch.no_grad():
        for parameter, gradient in zip(trained, gradients, strict=True):
            parameter.add_(gradient, alpha=-job.learning_rate)
        for parameter, more in zip(trained, correction, strict=bool(correction)):
            parameter.add_(more, alpha=-job.learning_rate)

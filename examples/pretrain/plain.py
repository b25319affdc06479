"""The references, in plain PyTorch and transformers without Atoll: two DiLoCo loops, and training on pooled data."""

import copy
import math

import numpy as np
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

WORKERS = 4


def read_rows(folder, role):
    return torch.from_numpy(np.load(folder / "corpus" / role / "tokens.npy").astype(np.int64))


def read_model(folder, weights):
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder / "model"))
    model.load_state_dict(load_file(weights))
    return model


def loss_of(model, rows):
    logits = model(input_ids=rows[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


@torch.no_grad()
def held_out_loss(folder, model):
    return float(loss_of(model.eval(), read_rows(folder, "val")))


def rate_at(progress, job):
    """The recipe's default schedule. `progress`: the share of the whole training that is done."""
    return job["learning_rate"] * min(1, progress / 0.05) * (0.1 + 0.45 * (1 + math.cos(math.pi * progress)))


class Worker:
    """A model with the recipe's default optimizer."""

    def __init__(self, model):
        self.model = model
        matrices = [weight for weight in model.parameters() if weight.dim() > 1]
        others = [weight for weight in model.parameters() if weight.dim() <= 1]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
        self.optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95))

    def step(self, rows, rate):
        for group in self.optimizer.param_groups:
            group["lr"] = rate
        loss_of(self.model, rows).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()


class Outer:
    """The shared model with DiLoCo's outer optimizer (Douillard et al. 2023)."""

    def __init__(self, model):
        self.model = model
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)

    def step(self, weights):
        """`weights`: for each worker of the round, how much its change counts."""
        total = sum(weights.values())
        for name, shared in self.model.named_parameters():
            changes = [weight * (shared - worker.model.get_parameter(name)) for worker, weight in weights.items()]
            shared.grad = sum(changes).detach() / total
        self.optimizer.step()


def first_model(folder, job):
    torch.set_num_threads(1)
    return read_model(folder, folder / job["start"])


def shuffled_rows(folder, job, order):
    """Return the rows of all epochs. `order`: which of the seed's orders, from 0."""
    rows, random = read_rows(folder, "train"), np.random.default_rng([job["seed"], order])
    return torch.cat([rows[random.permutation(len(rows))] for _ in range(job["epochs"])])


def diloco(folder, job, sizes, order):
    """Train with equal workers, and return the held-out loss.

    `sizes`: the workers and the rows of each round. Fewer workers make more steps in a row of the same tokens, which
    lowers the loss of so short a training.
    """
    outer, rows = Outer(first_model(folder, job)), shuffled_rows(folder, job, order)
    workers, done = [Worker(copy.deepcopy(outer.model)) for _ in range(WORKERS)], 0
    for count, samples in sizes:
        for worker in workers[:count]:
            worker.model.load_state_dict(outer.model.state_dict())
        for step in rows[done : done + samples].split(count * job["batch"]):
            for worker, batch in zip(workers, step.split(job["batch"]), strict=False):
                worker.step(batch, rate_at(done / len(rows), job))
            done += len(step)
        outer.step(dict.fromkeys(workers[:count], 1))
    return held_out_loss(folder, outer.model)


def replay(folder, job, rounds):
    """Train with the batches and learning rates of Atoll's updates, in float32 and without overlap.

    `rounds`: the updates of each. Return the held-out loss.
    """
    outer, rows, workers = Outer(first_model(folder, job)), read_rows(folder, "train"), {}
    for updates in rounds:
        for update in updates:
            if update.site not in workers:
                workers[update.site] = Worker(copy.deepcopy(outer.model))
            worker = workers[update.site]
            worker.model.load_state_dict(outer.model.state_dict())
            for step in update.steps:
                worker.step(rows[step["samples"]], step["rate"])
        outer.step({workers[update.site]: update.samples for update in updates})  # all rows have as many tokens
    return held_out_loss(folder, outer.model)


def pooled(folder, job):
    """Train one model on the batches of four workers together, as data parallelism does; return the held-out loss."""
    worker, steps = Worker(first_model(folder, job)), shuffled_rows(folder, job, order=0).split(WORKERS * job["batch"])
    for step, batch in enumerate(steps):
        worker.step(batch, rate_at(step / len(steps), job))
    return held_out_loss(folder, worker.model)

"""The two references, in plain PyTorch and transformers without Atoll: DiLoCo, and training on pooled data."""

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


class Worker:
    """A model with the recipe's default optimizer and schedule."""

    def __init__(self, model, job):
        self.model, self.rate = model, job["learning_rate"]
        matrices = [weight for weight in model.parameters() if weight.dim() > 1]
        others = [weight for weight in model.parameters() if weight.dim() <= 1]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
        self.optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95))

    def step(self, rows, progress):
        """`progress`: the share of the whole training that is done."""
        share = min(1, progress / 0.05) * (0.1 + 0.45 * (1 + math.cos(math.pi * progress)))
        for group in self.optimizer.param_groups:
            group["lr"] = self.rate * share
        loss_of(self.model, rows).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()


def begin(folder, job):
    """Return the job's first model, and the rows of all epochs."""
    torch.set_num_threads(1)
    torch.manual_seed(job["seed"])
    rows = read_rows(folder, "train")
    shuffled = torch.cat([rows[torch.randperm(len(rows))] for _ in range(job["epochs"])])
    return read_model(folder, folder / job["start"]), shuffled


def diloco(folder, job, rounds):
    """Train with four equal workers that never fail (Douillard et al. 2023); return the held-out loss."""
    model, rows = begin(folder, job)
    workers = [Worker(copy.deepcopy(model), job) for _ in range(WORKERS)]
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    steps = rows.split(WORKERS * job["batch"])
    for steps_of_round in torch.arange(len(steps)).tensor_split(rounds):
        for number, worker in enumerate(workers):
            worker.model.load_state_dict(model.state_dict())
            for step in steps_of_round.tolist():
                if len(batch := steps[step][number::WORKERS]):
                    worker.step(batch, step / len(steps))
        for name, weight in model.named_parameters():
            mean = torch.stack([worker.model.get_parameter(name).data for worker in workers]).mean(0)
            weight.grad = weight.data - mean
        outer.step()
    return held_out_loss(folder, model)


def pooled(folder, job):
    """Train one model on the batches of four workers together, as data parallelism does; return the held-out loss."""
    model, rows = begin(folder, job)
    worker, steps = Worker(model, job), rows.split(WORKERS * job["batch"])
    for step, batch in enumerate(steps):
        worker.step(batch, step / len(steps))
    return held_out_loss(folder, model)

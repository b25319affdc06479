"""One process of a plain DiLoCo loop over ``torch.distributed``, for ``bench_utilisation.py``. It runs until killed.

Arguments: the layers of the model, and the steps of a round. The environment has the rank and the first rank's address.
"""

import sys
from itertools import count

import torch
from torch import distributed
from utilisation_task import make_model, make_steps


def main(layers: int, steps: int) -> None:
    """Train, average the changes by one all-reduce in float32, and make a step of Nesterov's momentum with them."""
    torch.set_num_threads(1)
    distributed.init_process_group("gloo")
    torch.manual_seed(0)
    trained = make_model(layers)
    torch.manual_seed(1 + distributed.get_rank())
    shared = torch.nn.utils.parameters_to_vector(trained.parameters()).detach()
    own = shared.clone()
    torch.nn.utils.vector_to_parameters(own, trained.parameters())  # they become views of it
    shared.grad = torch.empty_like(shared)
    outer = torch.optim.SGD([shared], lr=0.7, momentum=0.9, nesterov=True)
    for round_ in count(1):
        make_steps(trained, range(steps))
        torch.sub(shared, own, out=shared.grad)
        distributed.all_reduce(shared.grad)
        shared.grad /= distributed.get_world_size()
        outer.step()
        own.copy_(shared)
        print(f"round {round_} is done", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

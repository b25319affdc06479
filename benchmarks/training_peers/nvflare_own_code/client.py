"""The NVFlare client: trains on its own file, round by round."""

import os

import nvflare.client as flare
import torch
from own_code_task import model, read, train


def main():
    flare.init()
    data = read(f"{os.environ['SITES']}/{flare.get_site_name()}.csv")
    network = model()
    while flare.is_running():
        asked = flare.receive()
        if asked is None:
            break
        network.load_state_dict({key: torch.as_tensor(tensor) for key, tensor in asked.params.items()})
        train(network, data)
        weight = {"NUM_STEPS_CURRENT_ROUND": len(data[1])}
        flare.send(flare.FLModel(params=network.state_dict(), meta=weight))


if __name__ == "__main__":
    main()

"""Model of the NVFlare server, and an event for each round, when it stores that round's parameters."""

import os

import torch
from nvflare.app_common.abstract.model import ModelLearnableKey
from nvflare.app_common.app_constant import AppConstants
from nvflare.app_opt.pt.file_model_persistor import PTFileModelPersistor
from own_code_task import auc, model
from torch import nn
from training_events import now, say


class Net(nn.Sequential):
    """The model as a class, as NVFlare requires."""

    def __init__(self) -> None:
        super().__init__(*model())


class Rounds(PTFileModelPersistor):
    """NVFlare's own store of parameters, with events."""

    def __init__(self) -> None:
        super().__init__(model=Net())

    def save_model(self, learnable, fl_ctx) -> None:
        super().save_model(learnable, fl_ctx)
        at = now()
        parameters = learnable[ModelLearnableKey.WEIGHTS]
        found = auc({key: torch.as_tensor(value) for key, value in parameters.items()}, os.environ["HELD_OUT"])
        say(round=fl_ctx.get_prop(AppConstants.CURRENT_ROUND) + 1, accuracy=found, at=at)

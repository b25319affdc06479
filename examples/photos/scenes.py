"""Trains a new last layer on a ResNet-18 that was pretrained on ImageNet. Training is the default one.

The layers have the names of timm's and torchvision's. With ``needs = ["timm"]`` in the job file, ``backbone`` can be
``timm.create_model("resnet18", num_classes=0)``, and the transform one of theirs.
"""

from collections import OrderedDict

import numpy as np
import torch
from PIL import ImageOps
from torch import nn

SIDE = 96
MEAN = torch.tensor([0.485, 0.456, 0.406]).view(3, 1, 1)
DEVIATION = torch.tensor([0.229, 0.224, 0.225]).view(3, 1, 1)


class Block(nn.Module):
    def __init__(self, given, made):
        super().__init__()
        stride = made // given
        self.conv1, self.bn1 = (nn.Conv2d(given, made, 3, stride, 1, bias=False), nn.BatchNorm2d(made))
        self.conv2, self.bn2 = nn.Conv2d(made, made, 3, 1, 1, bias=False), nn.BatchNorm2d(made)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample += nn.Sequential(nn.Conv2d(given, made, 1, stride, bias=False), nn.BatchNorm2d(made))

    def forward(self, x):
        return (self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x)).relu()


def backbone():
    layers = OrderedDict(conv1=nn.Conv2d(3, 64, 7, 2, 3, bias=False), bn1=nn.BatchNorm2d(64))
    layers.update(relu=nn.ReLU(), maxpool=nn.MaxPool2d(3, 2, 1))
    for number, (given, made) in enumerate([(64, 64), (64, 128), (128, 256), (256, 512)], 1):
        layers[f"layer{number}"] = nn.Sequential(Block(given, made), Block(made, made))
    layers.update(pool=nn.AdaptiveAvgPool2d(1), flatten=nn.Flatten())
    return nn.Sequential(layers)


def model():
    return nn.Sequential(OrderedDict(body=backbone(), head=nn.Linear(512, 5)))


def plain(photo):
    pixels = torch.from_numpy(np.array(ImageOps.fit(photo, (SIDE, SIDE))))
    return (pixels.permute(2, 0, 1) / 255 - MEAN) / DEVIATION


def augmented(photo):
    return plain(ImageOps.mirror(photo) if torch.randint(2, ()) else photo)


def load(table):
    return table.dataset(augmented if table.is_training else plain)


def predict(model, inputs):
    """What the job evaluates, and what an application gets for its photo."""
    return {"label": model(torch.stack([*inputs.dataset(plain)])).softmax(1)}

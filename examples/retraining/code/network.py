"""A tiny detector that marks the centres of people on a grid, after CenterNet (Zhou et al. 2019)."""

import torch
from torch import nn
from torch.nn import functional

WIDTH, HEIGHT = 640, 360
CELL = 16
"""Pixels along each side of a cell of the grid."""
BOXES = 32


def block(inputs, outputs, *geometry):
    """A convolution; ``geometry``: its kernel, stride, padding and dilation."""
    return nn.Sequential(nn.Conv2d(inputs, outputs, *geometry, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())


class Detector(nn.Module):
    """Takes RGB pictures with the shape (n, 3, height, width) and values from 0 to 255."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(
            block(3, 16, 4, 4),
            block(16, 16, 3, 2, 1),
            block(16, 32, 3, 2, 1),
            block(32, 32, 3, 1, 1),
            block(32, 32, 3, 1, 2, 2),
            nn.Conv2d(32, 5, 1),
        )
        self.body[-1].bias.data[0] = -4  # most cells are empty

    def grid(self, image):
        """For each cell: the logit of a centre, its offset in x and y, and the logarithms of half its box's sides."""
        return self.body(image.float())

    def forward(self, image):
        """The best boxes of each picture, as rows of left, top, right, bottom and score."""
        return best_boxes(self.grid(image))


def best_boxes(grid):
    """Turn the result of ``Detector.grid`` into boxes."""
    score = grid[:, :1].sigmoid()
    score = score * (score >= functional.max_pool2d(score, 3, 1, 1))
    centre, half = (cells(grid) + grid[:, 1:3]) * CELL, grid[:, 3:].exp() * CELL
    rows = torch.cat([centre - half, centre + half, score], 1).flatten(2).transpose(1, 2)
    return rows.gather(1, rows[..., 4:].topk(BOXES, 1).indices.expand(-1, -1, 5))


def cells(grid):
    """The column and the row of each cell."""
    return torch.stack(torch.meshgrid(torch.arange(grid.shape[3]), torch.arange(grid.shape[2]), indexing="xy")).float()


def loss(grid, boxes):
    """The error of ``Detector.grid``; ``boxes``: for each picture, rows of left, top, right and bottom."""
    wanted, places = torch.zeros_like(grid), cells(grid)
    for picture, people in enumerate(boxes):
        for box in people[:, :, None, None] / (2 * CELL):
            offset = box[:2] + box[2:] - places
            near = (-((offset[0] - 0.5) ** 2) / 0.7 - (offset[1] - 0.5) ** 2 / 1.6).exp()
            own = torch.cat([near[None], offset, (box[2:] - box[:2]).clamp(min=0.1).log().expand_as(offset)])
            wanted[picture] = torch.where(near > wanted[picture, 0].clamp(min=0.01), own, wanted[picture])
    centres = functional.binary_cross_entropy_with_logits(grid[:, 0], wanted[:, 0], reduction="sum")
    return (centres + ((grid - wanted).abs()[:, 1:] * wanted[:, :1]).sum()) / len(grid)

"""A model with features that language models lack: convolutions, BatchNorm, and a frozen parameter."""

import torch
from torch import Tensor, nn


def small_cnn(seed: int = 0) -> nn.Module:
    model = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(16, 2))
    generator = torch.Generator().manual_seed(seed)
    for weight in model.parameters():
        nn.init.normal_(weight, std=0.3, generator=generator)
    model.get_parameter("4.bias").requires_grad_(False)
    return model


def batch_loss(model: nn.Module, step: int) -> Tensor:
    """Return the loss for predicting the sign of an image's sum, on a batch determined by the step."""
    images = torch.randn(16, 2, 4, 4, generator=torch.Generator().manual_seed(step))
    return nn.functional.cross_entropy(model(images), (images.sum((1, 2, 3)) > 0).long())

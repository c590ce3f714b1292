"""The recipe for adversarial training in docs/library.md, on eight Gaussians that lie on a ring."""

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import softplus

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script

RECIPE = peer.OuterConfig(gain=1, max_lr_scale=1)
ANGLES = torch.arange(8) * torch.pi / 4
MODES = 2 * torch.stack([ANGLES.cos(), ANGLES.sin()], dim=1)
STD = 0.15
LATENT = 32
BATCH = 64
R1_WEIGHT = 0.05


def mlp(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, outputs))


def build_gan() -> nn.ModuleDict:
    torch.manual_seed(0)
    return nn.ModuleDict({"generator": mlp(LATENT, 2), "critic": mlp(2, 1)})


def adam(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(module.parameters(), lr=2e-3, betas=(0.5, 0.999), fused=True)


class GanScript(Script):
    def main(self) -> bool:
        generator, critic = self.model.children()
        random = torch.Generator().manual_seed(self.seed)
        critic_opt = adam(critic)
        opt = peer.Optimizer(self.swarm, self.model, adam(generator))
        opt.register_state("critic", critic_opt)
        while not opt.finished:
            runtime.sleep(0.1)
            real = MODES.repeat(BATCH // 8, 1) + STD * torch.randn(BATCH, 2, generator=random)
            fake = generator(torch.randn(BATCH, LATENT, generator=random))
            scores = critic(real.requires_grad_())
            (slopes,) = torch.autograd.grad(scores.sum(), real, create_graph=True)
            penalty = R1_WEIGHT * slopes.square().sum(1).mean()
            critic_opt.zero_grad()
            torch.autograd.backward(softplus(-scores).mean() + softplus(critic(fake.detach())).mean() + penalty)
            critic_opt.step()
            opt.zero_grad()
            torch.autograd.backward(softplus(-critic(fake)).mean(), inputs=list(generator.parameters()))
            opt.step()
        return opt.finish()


@torch.no_grad()
def measure_shares(model: nn.Module) -> Tensor:
    """Return the fraction of the generated samples that lies within three standard deviations of each mode."""
    samples = model.get_submodule("generator")(torch.randn(4000, LATENT, generator=torch.Generator().manual_seed(0)))
    return (torch.cdist(samples, MODES) < 3 * STD).float().mean(dim=0)


@pytest.mark.slow
@pytest.mark.virtual
async def test_four_peers_that_follow_the_recipe_learn_all_modes(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, peer.Run("ring", rounds=2, inner_steps=500, peers=4, outer=RECIPE))
    scripts = []
    for name in ("ann", "ben", "cat", "dan"):
        scripts.append(script := GanScript(swarm, name))
        script.model = build_gan()
    assert all((await swarm.end()).values())
    shares = measure_shares(scripts[0].model)
    assert shares.min() > 0.015 and shares.sum() > 0.5, shares  # A perfect model has 0.124 at each mode.


@pytest.mark.parametrize(
    ("outer", "wrapped", "count"),
    [(peer.OuterConfig(), "generator", 1), (RECIPE, "generator", 0), (peer.OuterConfig(), "", 0)],
)
def test_a_script_with_several_optimizers_is_told_of_the_recipe(
    tmp_path: Path, outer: peer.OuterConfig, wrapped: str, count: int
) -> None:
    messages = collect_messages()
    model = build_gan()
    run = peer.Run("ring", rounds=10, inner_steps=100, outer=outer)
    with peer.Swarm(run, tmp_path, network=MemoryNetwork(MemoryHub(), "ann")) as swarm:
        peer.Optimizer(swarm, model, adam(model.get_submodule(wrapped)))
    assert sum("'critic.0.weight'" in each and "gain=1, max_lr_scale=1" in each for each in messages) == count

"""`Optimizer.seed` follows from nothing that other members know, and a swarm on the virtual clock still replays."""

import shutil
from pathlib import Path

import torch

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

RUN = peer.Run("seeds", rounds=3, round_seconds=2)


def draw(swarm: peer.Swarm) -> tuple[list[int], list[int]]:
    """Return the seeds of three steps, and an order of the sampler."""
    model = torch.nn.Linear(2, 2)
    opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
    seeds = []
    for _ in range(3):
        seeds.append(opt.seed)
        assert opt.seed == seeds[-1] and 0 <= opt.seed < 2**31
        opt.step()
    order = list(peer.ShardSampler(opt, range(50)))
    swarm.close()
    return seeds, order


def test_not_even_a_copy_of_the_home_gives_the_same_seeds(tmp_path: Path) -> None:
    def resume(name: str) -> tuple[list[int], list[int]]:
        run = peer.Run("seeds", rounds=100, inner_steps=100)
        return draw(peer.Swarm(run, tmp_path / name, network=MemoryNetwork(MemoryHub(), "ann")))

    resume("ann")
    shutil.copytree(tmp_path / "ann", tmp_path / "copy")
    (seeds, order), (other_seeds, other_order) = resume("ann"), resume("copy")
    assert len({*seeds, *other_seeds}) == 6 and order != other_order


class Drawing(Script):
    def main(self) -> bool:
        runtime.sleep(1)
        self.drawn = draw(self.swarm)
        return True


def test_the_seeds_replay_on_the_virtual_clock(tmp_path: Path) -> None:
    async def play(folder: Path) -> list[object]:
        swarm = MemorySwarm(folder, RUN)
        scripts = [Drawing(swarm, name) for name in ("ann", "ben")]
        await swarm.end()
        return [each.drawn for each in scripts]

    first, again, other = (run_virtual(play(tmp_path / str(at)), seed) for at, seed in enumerate((1, 1, 2)))
    assert first == again != other and first[0] != first[1]

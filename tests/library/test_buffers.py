"""Buffers that change during training are averaged, local to each peer, or named in a warning."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.optimizer import BufferRoles
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script, take_step
from tests.support.small_cnn import batch_loss, small_cnn

RUN = peer.Run("buffers", rounds=4, inner_steps=5)
NON_IID = replace(RUN, exchange=peer.ExchangeConfig(non_iid=True))
ROLES: BufferRoles = {"*": "average", "calls": "local"}
CENTERS = 3 * torch.eye(4)


class Quantizer(nn.Module):
    """Clusters its inputs with moving averages, like the codebook of a VQ-VAE, and updates buffers in three ways."""

    def __init__(self) -> None:
        super().__init__()
        self.decoder = nn.Linear(4, 4)
        self.counts: Tensor = nn.Buffer(torch.ones(4))
        self.sums: Tensor = nn.Buffer(torch.eye(4))
        self.codebook: Tensor = nn.Buffer(torch.eye(4))
        self.calls: Tensor = nn.Buffer(torch.tensor(0))
        self.mask: Tensor = nn.Buffer(torch.ones(4))

    def forward(self, x: Tensor) -> Tensor:
        codes = nn.functional.one_hot(torch.cdist(x, self.codebook).argmin(dim=1), 4).float()
        self.counts.lerp_(codes.sum(dim=0), 0.2)
        self.sums = self.sums.lerp(codes.T @ x, 0.2)
        self.codebook.data = (self.sums.T / self.counts).contiguous().T  # in column-major order
        self.calls += 1
        decoded: Tensor = self.decoder(codes @ self.codebook)
        return (self.mask * (decoded - x)).square().mean()


def clustered_batch(seed: int) -> Tensor:
    return CENTERS.repeat(4, 1) + 0.3 * torch.randn(16, 4, generator=torch.Generator().manual_seed(seed))


def start_quantizer(swarm: MemorySwarm, name: str, roles: BufferRoles | None, shift: float = 0.0) -> Script:
    script = Script(swarm, name)
    torch.manual_seed(0)
    script.model = Quantizer()
    script.loss_of = lambda model, seed: model(clustered_batch(seed) + shift)
    script.options = {"buffers": roles}
    return script


def open_swarm(home: Path, run: peer.Run = RUN) -> peer.Swarm:
    return peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann"))


def wrap(swarm: peer.Swarm, model: nn.Module, roles: Any = None) -> peer.Optimizer:
    return peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.01), buffers=roles)


# ---------------------------------------------------------------- warnings


def test_changing_buffers_are_named_once_in_the_first_round_with_roles_that_work(tmp_path: Path) -> None:
    messages = collect_messages()
    model = nn.ModuleDict({"vq": Quantizer(), "norm": nn.BatchNorm1d(4)})
    with open_swarm(tmp_path / "a") as swarm:
        opt = wrap(swarm, model)
        for step in range(11):
            take_step(model, opt, model["vq"](batch := clustered_batch(step)) + model["norm"](batch).mean())
            if step == 4:
                (warning,) = (each for each in messages if "buffers=" in each)
    roles = {"vq.calls": "local", "vq.codebook": "average", "vq.counts": "average", "vq.sums": "average"}
    assert f"buffers={roles}" in warning and "more" not in warning
    with open_swarm(tmp_path / "b") as swarm:
        opt = wrap(swarm, model, roles)
        for step in range(6):
            take_step(model, opt, model["vq"](clustered_batch(step)))
    assert [each for each in messages if "buffers=" in each] == [warning]


def test_a_large_queue_is_named_although_a_round_changes_few_of_its_rows(tmp_path: Path) -> None:
    messages = collect_messages()
    model = nn.Linear(128, 1)
    model.register_buffer("queue", queue := torch.zeros(16384, 128))
    with open_swarm(tmp_path) as swarm:
        opt = wrap(swarm, model)
        for step in range(5):
            take_step(model, opt, model(torch.ones(128)).sum())
            queue[100 + 8 * step :][:8] = 1.0
    assert sum("'queue'" in each for each in messages) == 1


@pytest.mark.parametrize(
    ("run", "is_training", "roles", "count"),
    [(NON_IID, True, None, 1), (NON_IID, False, None, 0), (NON_IID, True, {"1.*": "local"}, 0), (RUN, True, None, 0)],
)
def test_batch_norm_causes_one_warning_if_it_averages_the_statistics_of_different_data(
    tmp_path: Path, run: peer.Run, is_training: bool, roles: BufferRoles | None, count: int
) -> None:
    messages = collect_messages()
    with open_swarm(tmp_path, run) as swarm:
        opt = wrap(swarm, model := small_cnn().train(not is_training), roles)
        model.train(is_training)  # Trainers set the mode after the optimizer has been created.
        for step in range(6):
            take_step(model, opt, batch_loss(model, step))
    assert sum("buffers=" in each for each in messages) == count
    assert sum("'1.running_mean'" in each and "GroupNorm" in each for each in messages) == count


def test_finish_undoes_forward_passes_after_the_end_of_the_run(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        opt = wrap(swarm, model := small_cnn(), None)
        while not opt.finished:
            take_step(model, opt, batch_loss(model, 0))
        final = {name: each.clone() for name, each in model.state_dict().items() if each.is_floating_point()}
        batch_loss(model, 1)  # the rest of a rollout, which updates the statistics
        assert opt.finish()
    torch.testing.assert_close({name: model.state_dict()[name] for name in final}, final, rtol=0, atol=0)


# ---------------------------------------------------------------- mistakes


@pytest.mark.parametrize(
    ("roles", "message"),
    [
        ({"codebok": "average"}, "'codebok' in buffers matches no buffer.*are 'codebook'"),
        ({"decoder.weight": "local"}, "matches no buffer"),
        ({"*": "average"}, "'calls' is torch.int64.*'calls': 'local'"),
        ({"calls": "local", "*": "average"}, "'calls' in buffers has no effect"),
        ({"codebook": "mean"}, "'average' or 'local'"),
        (["codebook"], "'average' or 'local'"),
    ],
)
def test_roles_that_do_not_suit_the_model_are_refused(tmp_path: Path, roles: object, message: str) -> None:
    with pytest.raises(peer.PeerError, match=message):
        wrap(open_swarm(tmp_path), Quantizer(), roles)


def test_an_infinite_buffer_is_named_instead_of_passing_for_divergence(tmp_path: Path) -> None:
    model = Quantizer()
    model.counts.fill_(torch.inf)
    with pytest.raises(peer.PeerError, match="'counts' is not finite"):
        wrap(open_swarm(tmp_path), model, ROLES)


def test_an_averaged_buffer_cannot_change_its_shape_or_its_role(tmp_path: Path) -> None:
    with open_swarm(tmp_path) as swarm:
        opt = wrap(swarm, model := Quantizer(), ROLES)
        take_step(model, opt, model(clustered_batch(0)))
        model.counts = torch.ones(5)
        with pytest.raises(peer.PeerError, match="'counts' has changed its shape"):
            opt.step()
        swarm.close()
    with pytest.raises(peer.PeerError, match="is local here, but averaged there"), open_swarm(tmp_path) as swarm:
        wrap(swarm, Quantizer(), {"*": "local"})


@pytest.mark.virtual
async def test_a_joiner_with_other_roles_is_told_which_buffer_differs(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=1000))
    await start_quantizer(swarm, "ann", ROLES).reach(1)
    ben = start_quantizer(swarm, "ben", {**ROLES, "sums": "local"})
    await ben.until(lambda: any("'sums' is local here, but averaged there" in each for each in swarm.messages))
    await swarm.stop()
    assert not ben.events("exchange")


# ---------------------------------------------------------------- averaged and local buffers


def test_a_lone_peer_updates_its_buffers_as_plain_training_does_despite_the_outer_momentum(tmp_path: Path) -> None:
    plain = Quantizer()
    for step in range(20):
        plain(clustered_batch(step))
    run = replace(RUN, outer=peer.OuterConfig(gain=3))
    for steps in (range(8), range(8, 20)):  # with a restart, and with a closure, as in Lightning
        with open_swarm(tmp_path, run) as swarm:
            opt = wrap(swarm, model := Quantizer(), ROLES)
            for step in steps:
                opt.step(lambda: model(clustered_batch(step)).backward())  # noqa: B023
                opt.zero_grad()
            swarm.close()
    torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()))


@pytest.mark.virtual
@pytest.mark.parametrize("roles", [ROLES, pytest.param(None, marks=pytest.mark.slow)])
async def test_two_peers_end_with_one_codebook_only_if_it_is_averaged(
    tmp_path: Path, roles: BufferRoles | None
) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=2))
    ann = start_quantizer(swarm, "ann", roles, shift=0.5)
    ben = start_quantizer(swarm, "ben", roles, shift=-0.5)
    assert await swarm.end() == {"ann": bool(roles), "ben": bool(roles)}
    for name in ("codebook", "sums", "counts"):
        one, other = (each.model.get_buffer(name) for each in (ann, ben))
        assert torch.allclose(one, other, atol=0.02) or not roles
    for each in (ann, ben):  # Alone, a peer learns the shifted centers.
        error = (each.model.get_buffer("codebook") - CENTERS).mean().abs()
        assert error < 0.1 if roles else error > 0.4


@pytest.mark.virtual
async def test_a_buffer_that_jumps_stays_in_the_range_of_the_peers_values(tmp_path: Path) -> None:
    seen = []

    def jump(model: nn.Module, seed: int) -> Tensor:
        scale = model.get_buffer("scale")
        seen.append(scale.clone())
        scale.copy_(torch.where(torch.rand(8, generator=torch.Generator().manual_seed(seed)) < 0.5, 1e-6, 1e3))
        return batch_loss(model, seed)

    swarm = MemorySwarm(tmp_path, replace(RUN, peers=2))
    for script in (Script(swarm, "ann"), Script(swarm, "ben")):
        script.model.register_buffer("scale", torch.ones(8))
        script.loss_of = jump
        script.options = {"buffers": {"scale": "average"}}
    assert await swarm.end() == {"ann": True, "ben": True}
    values = torch.cat(seen)
    assert ((values > 100) & (values < 900)).any()  # Some have been averaged.
    assert ((values >= 1e-6) & (values <= 1e3)).all()


@pytest.mark.slow
@pytest.mark.virtual
async def test_each_peer_ends_with_the_local_statistics_of_its_own_data(tmp_path: Path) -> None:
    def start(name: str, mean: float) -> Script:
        script = Script(swarm, name)
        script.model = nn.Sequential(nn.BatchNorm1d(4, momentum=0.5), nn.Linear(4, 1))
        script.loss_of = lambda model, seed: (model(clustered_batch(seed) - 0.75 + mean) - 1).square().mean()
        script.options = {"buffers": {"*.running_*": "local"}}
        return script

    swarm = MemorySwarm(tmp_path, NON_IID)
    await start("ann", 5.0).reach(1)
    start("ben", -5.0)
    assert await swarm.end() == {"ann": True, "ben": True}
    restarted = {mean: start(name, mean) for name, mean in (("ann", 5.0), ("ben", -5.0))}
    await swarm.end()
    for mean, script in restarted.items():
        assert not script.steps
        assert script.model.get_buffer("0.running_mean").tolist() == pytest.approx([mean] * 4, abs=0.2)

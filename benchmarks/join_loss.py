#!/usr/bin/env python3
"""Measure how the loss of a joiner depends on what it downloads.

Three simulated peers train, and their states are recorded after each round. Each joiner assembles a state from these
records with the daemon's encoding, and then trains alone on the same batches. README.md explains the table.
"""

import sys
from argparse import ArgumentParser, Namespace
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import Report, log, run_benchmark
from peer.lm.data.sampler import heldout_batches
from peer.lm.manifest import Manifest
from peer.lm.optim import INNER_OPTIMIZERS
from peer.lm.training.evaluation import mean_loss
from peer.replica.replica import Replica
from peer.replica.state import State
from peer.run.definition import OuterConfig
from peer.run.schedule import ScheduleConfig
from peer.simulation.config import Experiment
from peer.simulation.network_model import Links
from peer.simulation.runner import Simulation, load_corpora
from peer.simulation.virtual_peers import World
from peer.statesync.blocks import UPDATE_BITS, WEIGHT_BITS, BlockLayout

PEERS = 3
ROUNDS_AFTER = 2
GAIN = 2.0
"""The gain is fixed, because a joiner that trains alone would otherwise not use the momentum."""

BLOCK_ELEMENTS = 1024
"""Scaled down with the model, so that every matrix is divided among the donors as in a large model."""

LENGTH = 64
HELDOUT_SEQUENCES = 128

COLUMNS = {
    "optimizer": ("optimizer", ""),
    "download": ("download", ""),
    "bytes/parameter": ("bytes", ".2f"),
    "loss": ("loss", ".4f"),
    "vs exact": ("excess", "+.2%"),
    "after 2 rounds": ("later_loss", ".4f"),
    "vs exact then": ("later_excess", "+.2%"),
}


@dataclass(frozen=True)
class Variant:
    """A way to download a state.

    Attributes:
        donors: Number of donors, which take turns.
        rounds: Number of rounds that pass between the first and the last block.
    """

    weight_bits: int = WEIGHT_BITS
    update_bits: int = UPDATE_BITS
    has_momentum: bool = True
    donors: int = 1
    rounds: int = 0


VARIANTS = {
    "default": Variant(),
    "no momentum": Variant(has_momentum=False),
    "8 + 4 bits": Variant(weight_bits=8),
    "5 + 2 bits": Variant(weight_bits=5, update_bits=2),
    "3 donors": Variant(donors=PEERS),
    "3 donors, over 5 rounds": Variant(donors=PEERS, rounds=5),
    "3 donors, over 20 rounds": Variant(donors=PEERS, rounds=20),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--inner", action="append", choices=INNER_OPTIMIZERS, help="only this optimizer; repeatable")
    parser.add_argument("--round", type=int, default=15, help="round in which the download begins (default: 15)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each inner optimizer and variant."""
    rows = [row for name in options.inner or INNER_OPTIMIZERS for row in compare(name, options.round)]
    return Report(f"Validation loss of a joiner whose download begins in round {options.round}", COLUMNS, rows)


def compare(optimizer: str, begin: int) -> list[dict[str, Any]]:
    """Train a swarm, and return the rows of an exact copy and of all variants."""
    log(optimizer)
    end = begin + max(variant.rounds for variant in VARIANTS.values())
    run = Manifest.preset("gpt-nano")
    run = replace(
        run,
        config=run.config | {"n_layer": 2, "n_embd": 64, "n_head": 2, "n_positions": LENGTH},
        data=replace(run.data, sequence_length=LENGTH),
        rounds=end + ROUNDS_AFTER + 1,
        inner=replace(run.inner, optimizer=optimizer),
        schedule=ScheduleConfig("constant", 1.0, 0.0, 1.0),
        outer=OuterConfig(gain=GAIN, lag_rounds=2.0),
        exchange=replace(run.exchange, per_round=4),
    )
    experiment = Experiment(label="join", algorithm="peerloom", peers=PEERS, run=run, evaluations=1)
    history = []
    with Simulation(experiment, load_corpora(experiment), torch.device("cpu")) as simulation:
        while simulation.round < end:
            simulation.advance()
            history.append([copy_state(replica) for replica in simulation.algorithm.replicas.values()])
    history = history[begin - 1 :]
    first = history[0][0]
    parameters = sum(weight.numel() for weight in first.weights.values())
    # The exact copy includes LoRDO's low-rank state, to show what it is worth.
    low_rank = {
        slot: {name: named[name] for name in first.inner.get("basis", ())} for slot, named in first.inner.items()
    }
    downloads = {"exact copy": (replace(first, inner=low_rank), 8.0)}
    for label, variant in VARIANTS.items():
        state, size_bytes = download(variant, history)
        downloads[label] = (replace(state, round=first.round), size_bytes / parameters)
    rows: list[dict[str, Any]] = []
    for label, (state, size) in downloads.items():
        loss, later_loss = train_joiner(simulation.world, state)
        rows.append({"optimizer": optimizer, "download": label, "bytes": size, "loss": loss, "later_loss": later_loss})
        rows[-1] |= {"excess": loss / rows[0]["loss"] - 1, "later_excess": later_loss / rows[0]["later_loss"] - 1}
    return rows


def copy_state(replica: Replica) -> State:
    """Return a copy of a replica's weights and of the state of both optimizers."""
    state = replica.state
    return deepcopy(State(state.weights, state.anchor, replica.inner_state, state.round))


def download(variant: Variant, history: list[list[State]]) -> tuple[State, int]:
    """Return the downloaded state and its size in bytes. `history` is indexed by round and then by donor."""
    layout = replace(
        BlockLayout.of(history[0][0]),
        block_elements=BLOCK_ELEMENTS,
        weight_bits=variant.weight_bits,
        update_bits=variant.update_bits,
    )
    count = len(layout.blocks)
    sources = [history[(variant.rounds + 1) * index // count][index % variant.donors] for index in range(count)]
    state = assemble(layout, sources)
    return state if variant.has_momentum else replace(state, anchor=state.weights), layout.size_bytes


def assemble(layout: BlockLayout, sources: list[State]) -> State:
    """Return the tensors that a joiner decodes if each block is read from the state at its index in `sources`."""
    decoded = torch.empty(layout.decoded_elements, dtype=torch.float32, device="cpu")
    for index, (block, source) in enumerate(zip(layout.blocks, sources, strict=True)):
        payload = layout.encode(layout.read(source, index))
        for segment, tensors in zip(block, layout.decode(index, payload), strict=True):
            for offset, tensor in zip(segment.offsets, tensors, strict=True):
                decoded[offset : offset + segment.length] = tensor
    return layout.unpack(decoded)


def train_joiner(swarm: World, state: State) -> tuple[float, float]:
    """Return the validation loss of a state, and the loss after training it on an unused shard."""
    experiment = replace(swarm.experiment, peers=PEERS + 1)
    world = World(experiment, swarm.corpora, Links.ideal(experiment.peers), (), swarm.device)
    joiner = world.peers[PEERS]
    replica = world.build_replica(joiner)
    replica.catch_up(state)
    batches = list(heldout_batches(world.corpora[0].heldout, LENGTH, HELDOUT_SEQUENCES, HELDOUT_SEQUENCES))
    loss = mean_loss(joiner.model, batches, world.device)
    joiner.model.train()
    for _ in range(ROUNDS_AFTER):
        while not replica.clock.round_is_over:
            world.now_s += 1.0
            world.compute_gradients([joiner])
            replica.step(loss=joiner.prepare_step(), work=world.run.tokens_per_step)
        replica.end_round()
    return loss, mean_loss(joiner.model, batches, world.device)


if __name__ == "__main__":
    main()

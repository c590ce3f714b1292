"""A daemon trains through all faults of a fake Hub at once, on the virtual clock."""

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from peer.lm.data import huggingface, loader, prefetch, retries
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Cursor, Ints, ShardPartition
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.system import runtime
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.text_samples import TOKENIZER, random_texts, write_parquet
from tests.support.memory_swarm import STEP_S, MemorySwarm, saved_state, tiny_run

FILES, ROWS = 70, 60
SOURCE = f"hf:a/set@{COMMIT}"
FIRST_RETRY_S = retries.FIRST_RETRY_S


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_daemon_trains_through_a_revoked_token_pages_a_rate_limit_a_broken_file_and_a_restart(
    fake_hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := fake_hub.folder / "a/set").mkdir(parents=True)
    for number in range(FILES):
        write_parquet(folder / f"{number:02}.parquet", random_texts(ROWS, seed=number))
    monkeypatch.setattr(huggingface, "DOWNLOAD_BYTES", 0)
    monkeypatch.setattr(prefetch, "MIN_AHEAD_TOKENS", 0)  # At this speed, the minimum would last for hours.
    monkeypatch.setattr(retries, "FIRST_RETRY_S", FIRST_RETRY_S)
    monkeypatch.setenv("HF_TOKEN", "hf_old")
    batches = list[Ints]()
    accumulate = GradientAccumulator.accumulate

    def record(self: GradientAccumulator, batch: Ints, **options: Any) -> Any:
        if (loss := accumulate(self, batch, **options)) is not None:
            batches.append(batch)
        return loss

    monkeypatch.setattr(GradientAccumulator, "accumulate", record)
    fake_hub.clock = runtime.current().uptime
    fake_hub.page_size = 16
    fake_hub.revoked.add("hf_old")
    restart_client(fake_hub.clock)
    run = tiny_run(rounds=1000, inner_steps=30, shards=1)
    swarm = MemorySwarm(tmp_path, replace(run, data=replace(run.data, corpus=(SOURCE,))))

    swarm.join("ann")
    await swarm.train(1, "ann")
    fake_hub.limited_until_s = fake_hub.clock() + 300
    steps = len(batches)
    await asyncio.sleep(310)
    assert len(batches) - steps == pytest.approx(310 / STEP_S, abs=1) and fake_hub.statuses[429] == 1
    assert sum(event["data_wait_s"] for event in swarm.events("ann", "round")) == 0

    # The restart discards the buffer, so the daemon meets a file that breaks now, shortly after its position.
    await swarm.stop()
    await asyncio.sleep(STEP_S)  # The abandoned step outlasts the daemon, and is not in its checkpoint.
    del batches[saved_state(swarm, "ann").step :]
    order = ShardPartition(FILES, 1, run.seed).order(0, 0)
    trainer = swarm.daemon("ann").trainer
    assert trainer is not None
    broken = f"/{order[trainer.cursor.places[SOURCE].unit + 2]:02}.parquet"
    fake_hub.broken[broken] = 403
    restart_client(fake_hub.clock)
    swarm.join("ann")
    await swarm.train(3, "ann")
    await swarm.stop()
    assert sum(event["data_wait_s"] for event in swarm.events("ann", "round")) == 0
    assert any(broken in each and "passed over" in each for each in swarm.messages)
    assert any("HF_TOKEN" in each for each in swarm.messages)

    # The oracle is a local copy of the dataset, in which the broken file has no rows.
    write_parquet(folder / broken[1:], [])
    monkeypatch.setattr(loader, "SMALL_BYTES", 0)

    def read_locally() -> Ints:
        with closing(SourceLoader(TOKENIZER, 32, 1, run.seed, None).open([str(folder)])) as reader:
            return reader.read(Cursor(), 4 * len(batches))[0]

    np.testing.assert_array_equal(np.concatenate(batches), await asyncio.to_thread(read_locally))

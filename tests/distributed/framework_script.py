"""Usage: framework_script.py FRAMEWORK HOME [LINK]. Each rank writes what it saw and its weights to HOME.RANK.json."""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import peer

BATCH = 4

framework, home, *link = sys.argv[1:]
torch.set_num_threads(1)
torch.manual_seed(0)
rows: Any = [{"x": x, "labels": x.sum(), "index": index} for index, x in enumerate(torch.randn(2000, 3))]
seen: list[int] = []


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(3, 1)

    def forward(self, x: Tensor, labels: Tensor, index: Tensor) -> dict[str, Tensor]:
        if self.training:
            seen.extend(index.tolist())
            time.sleep(0.05)
        return {"loss": 0.1 + nn.functional.mse_loss(self.linear(x)[:, 0], labels)}


def train_with_accelerate() -> None:
    from accelerate import Accelerator  # type: ignore[import-untyped]

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=0.1))
    scheduler = peer.Scheduler(opt, torch.optim.lr_scheduler.CosineAnnealingLR(opt, 100), 100)
    loader = DataLoader(rows, BATCH, sampler=peer.ShardSampler(opt, rows))
    wrapped, optimizer, loader, scheduler = accelerator.prepare(model, opt, loader, scheduler)
    while not opt.finished:
        for batch in loader:
            with accelerator.accumulate(wrapped):
                accelerator.backward(loss := wrapped(**batch)["loss"])
                opt.record(loss, BATCH)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if opt.finished:
                break
    opt.finish()


def train_with_transformers() -> None:
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        f"{home}.trainer",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=2,
        learning_rate=0.1,
        optim="sgd",
        use_cpu=True,
        ddp_backend="gloo",
        save_steps=20,
    )
    trainer = Trainer(model, settings, train_dataset=rows, eval_dataset=rows[:32])
    peer.integrations.connect(trainer, swarm)
    trainer.train()


def train_with_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.model(**batch)

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.log("val_loss", self.model(**batch)["loss"], sync_dist=True)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)]

    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, max_epochs=10, accumulate_grad_batches=2, default_root_dir=f"{home}.trainer"
    )
    peer.integrations.connect(trainer, swarm)
    trainer.fit(Module(), DataLoader(rows, BATCH, shuffle=True), DataLoader(rows[:32], BATCH))


model = Model()
run = peer.Run("frameworks", rounds=1000, round_seconds=2, tokens=3200, unit="samples", peers=2)
swarm = peer.Swarm(link[0] if link else run, home, listen="127.0.0.1")
globals()[f"train_with_{framework}"]()
result = {"seen": seen, "weights": model.linear.weight[0].tolist(), "is_one_model": swarm.is_one_model}
Path(f"{home}.{os.environ['LOCAL_RANK']}.json").write_text(json.dumps(result))

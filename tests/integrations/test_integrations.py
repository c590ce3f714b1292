"""A single peer that is connected to a framework's trainer must train like that trainer without a swarm.

The frameworks are imported inside the tests, because that takes several seconds.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint
from peer.system.home import Home
from tests.support.messages import collect_messages
from tests.support.tiny_llama import save_tiny_llama

pytestmark = [
    pytest.mark.filterwarnings(r"ignore:::(pytorch_)?lightning"),  # mostly tips, such as using more workers
    pytest.mark.filterwarnings(r"ignore:::(trl|peft|datasets|dill)"),
]

RUN = peer.Run("framework", rounds=4, inner_steps=2, unit="samples")
STEPS = 8


def make_swarm(home: Path, records: list[Any], **settings: Any) -> peer.Swarm:
    return peer.Swarm(RUN, home, network=MemoryNetwork(MemoryHub(), "ann"), on_event=records.append, **settings)


def values(records: list[Any], event: str, field: str) -> list[Any]:
    return [each[field] for each in records if each["event"] == event]


def test_anything_but_a_trainer_is_refused(tmp_path: Path) -> None:
    with pytest.raises(peer.PeerError, match=r"peer\.Optimizer"):
        peer.integrations.connect(nn.Linear(2, 2), make_swarm(tmp_path, []))


# ---------------------------------------------------------------- Lightning


def fit(package: str, swarm: peer.Swarm | None, **settings: Any) -> Any:
    """Train on a single repeated batch, so that the order of the data does not matter."""
    pl = pytest.importorskip(package)
    from torchmetrics import SumMetric

    class Regression(pl.LightningModule):  # type: ignore[name-defined,misc]
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Linear(4, 1)
            self.seen = SumMetric()
            self.norms: list[float] = []
            self.counts: list[float] = []

        def training_step(self, batch: Any) -> Any:
            return self.net(batch[0]).float().sub(1).square().mean()

        def validation_step(self, batch: Any, index: int) -> None:
            self.seen.update(len(batch[0]))
            self.log("val_loss", self.training_step(batch))

        def on_validation_epoch_end(self) -> None:
            self.counts.append(float(self.seen.compute()))
            self.seen.reset()

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            self.norms.append(float(nn.utils.get_total_norm([self.net.weight.grad])))  # type: ignore[list-item]

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    if settings.pop("fp16", False):  # Lightning itself falls back to bfloat16 on a CPU.
        settings["plugins"] = [pl.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 1024.0))]
    quiet = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    trainer = pl.Trainer(accelerator="cpu", max_epochs=4, gradient_clip_val=1.0, **quiet, **settings)
    if swarm is not None:
        peer.integrations.connect(trainer, swarm)
    torch.manual_seed(0)
    data = TensorDataset(torch.ones(4 * trainer.accumulate_grad_batches, 4))
    trainer.fit(module := Regression(), DataLoader(data, batch_size=2, shuffle=True), DataLoader(data, batch_size=2))
    return module


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "settings"),
    [
        ("lightning.pytorch", {"accumulate_grad_batches": 2}),
        ("lightning.pytorch", {"precision": "bf16-mixed"}),
        ("lightning.pytorch", {"fp16": True}),
        ("pytorch_lightning", {}),
    ],
)
def test_lightning_trains_as_it_does_without_a_swarm(tmp_path: Path, package: str, settings: dict[str, Any]) -> None:
    expected = fit(package, None, **settings)
    module = fit(package, swarm := make_swarm(tmp_path, records := list[Any]()), **settings)
    assert_close(module.state_dict(), expected.state_dict())
    assert module.norms == pytest.approx(expected.norms)  # The hook sees unscaled gradients.
    assert module.counts == expected.counts  # The swarm's validation does not reach the module's metrics.
    assert swarm.is_one_model
    assert values(records, "round", "tokens") == [4 * settings.get("accumulate_grad_batches", 1)] * 4
    assert None not in values(records, "round", "loss")
    loss = module.training_step([torch.ones(1, 4)]).item()
    assert values(records, "validation", "loss")[-1] == pytest.approx(loss, abs=0.02)


@pytest.mark.slow
def test_lightning_resumes_in_the_middle_of_its_schedule_and_restores_a_finished_run(tmp_path: Path) -> None:
    expected = fit("lightning.pytorch", None).state_dict()
    fit("lightning.pytorch", make_swarm(tmp_path, [], rounds=2))
    for steps in (4, 0):
        module = fit("lightning.pytorch", make_swarm(tmp_path, []))
        assert_close(module.state_dict(), expected)
        assert len(module.norms) == steps


@pytest.mark.slow
def test_an_interrupted_lightning_trainer_is_restored_and_resumes(tmp_path: Path) -> None:
    from lightning.pytorch.callbacks import LambdaCallback

    def interrupt(trainer: Any, module: Any) -> None:
        if trainer.current_epoch == 1 and not interrupted:
            interrupted.extend([trainer, module, trainer.train_dataloader, trainer.val_dataloaders])
            raise InterruptedError

    interrupted: list[Any] = []
    swarm = make_swarm(tmp_path, [])
    with pytest.raises(InterruptedError):
        fit("lightning.pytorch", swarm, callbacks=[LambdaCallback(on_train_epoch_end=interrupt)])
    trainer, module, *loaders = interrupted
    assert trainer.max_epochs == 4 and not Home(tmp_path).is_running
    trainer.fit(module, *loaders)
    assert swarm.is_one_model
    assert_close(module.state_dict(), fit("lightning.pytorch", None).state_dict())


@pytest.mark.slow
def test_lightning_callbacks_cannot_replace_the_final_model_silently(tmp_path: Path) -> None:
    from lightning.pytorch.callbacks import LambdaCallback, StochasticWeightAveraging, WeightAveraging

    own = LambdaCallback(on_train_end=lambda trainer, module: module.net.reset_parameters())
    for callback in (WeightAveraging(), StochasticWeightAveraging(0.1), own):
        with pytest.raises(peer.PeerError, match="different model"):
            fit("lightning.pytorch", make_swarm(tmp_path, []), callbacks=[callback])
    assert_close(
        fit("lightning.pytorch", make_swarm(tmp_path, [])).state_dict(), fit("lightning.pytorch", None).state_dict()
    )


# ---------------------------------------------------------------- transformers and TRL


def make_trainer(folder: Path, kind: str = "", **settings: Any) -> Any:
    import transformers

    rows = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 8
    arguments = getattr(transformers, f"{kind}TrainingArguments")(
        str(folder / "output"),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=4,
        learning_rate=0.01,
        warmup_steps=2,
        logging_steps=0.25,
        use_cpu=True,
        **settings,
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(save_tiny_llama(folder / "base"))
    return getattr(transformers, f"{kind}Trainer")(model, arguments, train_dataset=rows, eval_dataset=rows)


@pytest.mark.parametrize("kind", ["", pytest.param("Seq2Seq", marks=pytest.mark.slow)])
def test_transformers_trains_with_a_restart_as_it_does_without_a_swarm(tmp_path: Path, kind: str) -> None:
    plain = make_trainer(tmp_path / "plain", kind)
    plain.train()
    records = list[Any]()
    for settings in ({"rounds": 2}, {}, {}):
        trainer = make_trainer(tmp_path, kind)
        peer.integrations.connect(trainer, make_swarm(tmp_path / "home", records, **settings))
        trainer.train()
    assert_close(trainer.model.state_dict(), plain.model.state_dict())
    logged = [each["loss"] for each in plain.state.log_history if "loss" in each]
    assert values(records, "round", "loss") == pytest.approx(logged, rel=1e-3)
    assert values(records, "round", "tokens") == [8] * 4
    assert values(records, "validation", "loss")[-1] == pytest.approx(plain.evaluate()["eval_loss"], rel=1e-3)


@pytest.mark.slow
def test_a_trainer_passes_on_the_roles_of_buffers_and_the_count_of_work(tmp_path: Path) -> None:
    trainer = make_trainer(tmp_path)
    trainer.model.register_buffer("seen", torch.zeros(1))
    swarm = make_swarm(tmp_path / "home", records := list[Any]())
    peer.integrations.connect(trainer, swarm, buffers={"seen": "average"}, work_fn=lambda batch: 7)
    trainer.train()
    loaded = checkpoint.load(tmp_path / "home", swarm.run.run_id)
    assert loaded and "seen@average" in loaded.state.weights
    assert values(records, "round", "tokens") == [7 * 4] * 4


@pytest.mark.slow
@pytest.mark.parametrize("is_per_dataset", [False, True])
def test_the_parameters_of_a_loss_are_trained_and_resumed_with_the_model(tmp_path: Path, is_per_dataset: bool) -> None:
    """As in sentence-transformers, the loss contains the model and a head, and the trainer optimizes the loss."""
    from transformers import TrainerCallback

    def train(folder: Path, swarm: peer.Swarm | None) -> dict[str, Any]:
        trainer = make_trainer(folder)
        trainer.model.register_buffer("seen", torch.zeros(1))
        loss = nn.ModuleDict({"model": trainer.model, "head": nn.Linear(1, 1)})
        trainer.loss = {"rows": loss} if is_per_dataset else loss
        trainer.optimizer = torch.optim.AdamW(loss.parameters(), lr=0.01)
        trainer.compute_loss = lambda model, inputs, **_: loss["head"](model(**inputs).loss[None]).square().sum()
        trainer.add_callback(callback := TrainerCallback())
        callback.on_step_begin = lambda *_, **__: loss.zero_grad()
        if swarm is not None:
            peer.integrations.connect(trainer, swarm, eval_batches=0, buffers={"seen": "average"})
        trainer.train()
        return loss.state_dict()

    train(tmp_path, make_swarm(tmp_path / "home", [], rounds=2))
    assert_close(train(tmp_path, make_swarm(tmp_path / "home", [])), train(tmp_path / "plain", None))


@pytest.mark.slow
def test_a_connected_trainer_does_not_fill_the_disk(tmp_path: Path) -> None:
    trainer = make_trainer(tmp_path, save_steps=1)
    peer.integrations.connect(trainer, make_swarm(tmp_path / "home", []))
    trainer.train()
    assert {path.name for path in tmp_path.glob("output/checkpoint-*")} == {f"checkpoint-{STEPS - n}" for n in (0, 1)}


@pytest.mark.slow
def test_transformers_early_stopping_ends_the_run_and_keeps_the_best_checkpoint(tmp_path: Path) -> None:
    from transformers import EarlyStoppingCallback

    settings: dict[str, Any] = {
        "load_best_model_at_end": True,
        "metric_for_best_model": "loss",
        "greater_is_better": True,
    }
    trainer = make_trainer(tmp_path, eval_strategy="steps", eval_steps=1, save_steps=1, **settings)
    trainer.add_callback(EarlyStoppingCallback(2))
    swarm = peer.integrations.connect(trainer, make_swarm(tmp_path / "home", []))
    assert trainer.train().global_step == 3 and swarm.is_one_model and swarm.has_run_ended
    assert (Path(trainer.state.best_model_checkpoint) / "model.safetensors").exists()
    loaded = checkpoint.load(tmp_path / "home", swarm.run.run_id)
    assert loaded
    assert_close(dict(trainer.model.named_parameters()), loaded.state.weights)


@pytest.mark.slow
def test_lightning_ends_the_run_by_early_stopping_but_not_by_a_time_limit(tmp_path: Path) -> None:
    from lightning.pytorch.callbacks import EarlyStopping

    stopper = EarlyStopping("val_loss", min_delta=100.0, patience=1)
    fit("lightning.pytorch", swarm := make_swarm(tmp_path / "early", []), callbacks=[stopper])
    assert swarm.is_one_model and swarm.has_run_ended and swarm.end and swarm.end.round < RUN.rounds
    stopper = EarlyStopping("val_loss")
    fit("lightning.pytorch", swarm := make_swarm(tmp_path / "timed", []), callbacks=[stopper], max_time={"seconds": 0})
    assert not swarm.has_run_ended


@pytest.mark.slow
def test_a_transformers_callback_cannot_replace_the_final_model_silently(tmp_path: Path) -> None:
    from transformers import TrainerCallback

    trainer = make_trainer(tmp_path)
    trainer.add_callback(callback := TrainerCallback())
    callback.on_train_end = lambda *_, model, **__: setattr(model.lm_head.weight, "data", model.lm_head.weight.data / 2)
    peer.integrations.connect(trainer, make_swarm(tmp_path / "home", []))
    with pytest.raises(peer.PeerError, match="different model"):
        trainer.train()


@pytest.mark.slow
def test_trl_with_a_peft_config_trains_and_saves_only_the_adapters_of_a_bfloat16_base(tmp_path: Path) -> None:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    messages = collect_messages()
    rows = Dataset.from_dict({"text": ["one small step"] * 8})
    arguments = SFTConfig(
        str(tmp_path / "output"), learning_rate=0.01, use_cpu=True, bf16=False, model_init_kwargs={"dtype": "bfloat16"}
    )
    base = str(save_tiny_llama(tmp_path / "base"))
    trainer = SFTTrainer(base, arguments, train_dataset=rows, eval_dataset=rows, peft_config=LoraConfig(r=2))
    before = trainer.evaluate()["eval_loss"]
    swarm = peer.integrations.connect(trainer, make_swarm(tmp_path / "home", records := list[Any]()))
    assert trainer.train().global_step == STEPS
    after = trainer.evaluate()["eval_loss"]
    assert values(records, "validation", "loss")[-1] == pytest.approx(after, rel=1e-2) and after < before
    loaded = checkpoint.load(tmp_path / "home", swarm.run.run_id)
    assert loaded and all("lora_" in name for name in loaded.state.model_tensors)
    assert not [each for each in messages if "learning rate itself" in each]


@pytest.mark.slow
def test_an_interrupted_trainer_is_restored_and_resumes_with_the_same_or_a_new_swarm(tmp_path: Path) -> None:
    from transformers import TrainerCallback

    def interrupt(args: Any, state: Any, *_: object, **__: object) -> None:
        if state.global_step == 2:
            raise KeyboardInterrupt

    plain = make_trainer(tmp_path / "plain")
    plain.train()
    trainer = make_trainer(tmp_path)
    trainer.add_callback(callback := TrainerCallback())
    callback.on_step_end = interrupt
    settings = trainer.args.to_dict()
    peer.integrations.connect(trainer, make_swarm(tmp_path / "home", []))
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            trainer.train()
        assert trainer.args.to_dict() == settings and not isinstance(trainer.optimizer, peer.Optimizer)
    trainer.remove_callback(callback)
    swarm = peer.integrations.connect(trainer, make_swarm(tmp_path / "home", []))
    assert trainer.train().global_step == STEPS - 4 and swarm.is_one_model
    assert_close(trainer.model.state_dict(), plain.model.state_dict())


def make_trl_trainer(kind: str, folder: Path, seen: list[Any]) -> Any:
    """Return a trainer with batches of four samples, which are all different. Generating trainers record prompts."""
    import trl
    from datasets import Dataset
    from transformers import AutoModelForSequenceClassification

    def reward(prompts: list[str], completions: list[str], **_: object) -> list[float]:
        seen.append(prompts[0])
        return [float(len(each)) for each in completions]

    prompts = [f"question {number:02}" for number in range(64)]
    pairs = {"prompt": prompts, "chosen": [" yes"] * 64, "rejected": [" no"] * 64}
    columns: dict[str, dict[str, list[Any]]] = {
        "SFT": {"text": prompts},
        "GRPO": {"prompt": prompts},
        "RLOO": {"prompt": prompts},
    }
    rows = Dataset.from_dict(columns.get(kind, pairs))
    model: Any = str(save_tiny_llama(folder / "base"))
    settings: dict[str, Any] = {"per_device_train_batch_size": 4, "use_cpu": True, "bf16": False, "save_strategy": "no"}
    options = {}
    if kind in ("GRPO", "RLOO"):
        settings |= {"num_generations": 2, "max_completion_length": 2, "beta": 0.0}
        options = {"reward_funcs": reward}
    elif kind == "Reward":
        model = AutoModelForSequenceClassification.from_pretrained(model, num_labels=1)
    arguments = getattr(trl, f"{kind}Config")(str(folder / "output"), **settings)
    trainer = getattr(trl, f"{kind}Trainer")(model, args=arguments, train_dataset=rows, eval_dataset=rows, **options)
    if not options:
        step = trainer.training_step
        trainer.training_step = lambda model, inputs, *rest: seen.append(str(inputs)) or step(model, inputs, *rest)  # type: ignore[func-returns-value]
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["SFT", "DPO", "Reward", "GRPO", "RLOO"])
def test_each_trainer_of_trl_has_its_own_data_order_its_validation_and_its_true_work(tmp_path: Path, kind: str) -> None:
    orders: dict[str, list[Any]] = {"ann": [], "ben": []}
    for name, seen in orders.items():
        records = list[Any]()
        network = MemoryNetwork(MemoryHub(), name)
        swarm = peer.Swarm(RUN, tmp_path / name, network=network, on_event=records.append)
        trainer = make_trl_trainer(kind, tmp_path, seen)
        peer.integrations.connect(trainer, swarm)
        trainer.train()
        assert swarm.is_one_model and values(records, "round", "tokens") == [8] * 4
    assert orders["ann"] != orders["ben"]
    if kind in ("GRPO", "RLOO"):
        assert not values(records, "validation", "loss")
    else:
        assert values(records, "validation", "loss")[-1] == pytest.approx(trainer.evaluate()["eval_loss"], rel=1e-2)


@pytest.mark.slow
def test_a_generating_trainer_counts_the_tokens_that_it_has_generated(tmp_path: Path) -> None:
    records = list[Any]()
    network = MemoryNetwork(MemoryHub(), "ann")
    swarm = peer.Swarm(replace(RUN, unit="tokens"), tmp_path / "home", network=network, on_event=records.append)
    peer.integrations.connect(trainer := make_trl_trainer("GRPO", tmp_path, []), swarm)
    trainer.train()
    prompt_tokens = len("question 00")
    assert all(
        8 * (prompt_tokens + 1) <= each <= 8 * (prompt_tokens + 2) for each in values(records, "round", "tokens")
    )


@pytest.mark.slow
def test_any_other_trainer_of_trl_is_refused_by_name(tmp_path: Path) -> None:
    from trl import DistillationTrainer

    class Mine(DistillationTrainer):  # type: ignore[misc]
        pass

    with pytest.raises(peer.PeerError, match="DistillationTrainer is not supported"):
        peer.integrations.connect(object.__new__(Mine), make_swarm(tmp_path, []))

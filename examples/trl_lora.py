"""Fine-tune LoRA adapters in a swarm with TRL's SFTTrainer. Needs `pip install trl`.

Every peer loads the base model itself, so only the adapters are exchanged. Run these in separate terminals. The first
one prints the join link for the second.

    python examples/trl_lora.py /tmp/ann README.md
    python examples/trl_lora.py /tmp/ben docs/tutorial.md --link LINK
"""

import argparse
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home", help="folder for this peer's checkpoints")
parser.add_argument("text", type=Path, help="file to train on, with one example per line")
parser.add_argument("--test", type=Path, default=Path("CONTRIBUTING.md"), help="file to measure the final loss on")
parser.add_argument("--base", default="HuggingFaceTB/SmolLM2-135M", help="base model; joiners use the run's")
parser.add_argument("--link", help="join link printed by another peer")
parser.add_argument("--rounds", type=int, default=40)
parser.add_argument("--round-seconds", type=float, default=20)
args = parser.parse_args()


def read(path):
    return Dataset.from_dict({"text": [line for line in path.read_text().splitlines() if line.strip()]})


exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has its own text.
run = peer.Run("sft", rounds=args.rounds, round_seconds=args.round_seconds, task={"base": args.base}, exchange=exchange)
swarm = peer.Swarm(args.link or run, home=args.home).open()

rows = read(args.text).train_test_split(test_size=16, seed=0)
has_gpu = torch.cuda.is_available()
settings = SFTConfig(f"{args.home}/trainer", learning_rate=1e-3, save_strategy="no", use_cpu=not has_gpu, bf16=has_gpu)
trainer = SFTTrainer(
    swarm.run.task["base"],
    settings,
    train_dataset=rows["train"],
    eval_dataset=rows["test"],
    peft_config=LoraConfig(r=8, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
)
peer.integrations.connect(trainer, swarm)
trainer.train()
if not swarm.is_one_model:
    raise SystemExit("this model is not known to be the swarm's final model")
model = trainer.model
model.save_pretrained(f"{args.home}/adapter")
print(f"test loss: {trainer.evaluate(read(args.test))['eval_loss']:.4f}")

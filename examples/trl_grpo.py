"""Teach a model to continue sequences by reinforcement learning in a swarm, with TRL's GRPOTrainer. Needs `trl`.

Run these in separate terminals. The first one prints the join link for the second.

    python examples/trl_grpo.py /tmp/ann
    python examples/trl_grpo.py /tmp/ben --link LINK
"""

import argparse
import re

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import GRPOConfig, GRPOTrainer

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home", help="folder for this peer's checkpoints")
parser.add_argument("--base", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="base model; joiners use the run's")
parser.add_argument("--link", help="join link printed by another peer")
parser.add_argument("--lr", type=float, default=3e-4, help="learning rate; use the same on all peers")
parser.add_argument("--rounds", type=int, default=40)
parser.add_argument("--inner-steps", type=int, help="steps per round (default: as many as fit in 30 seconds)")
parser.add_argument("--peers", type=int, help="number of peers to wait for")
args = parser.parse_args()


def is_correct(completions, answer, **_):
    return [float(re.findall(r"\d+", text)[:1] == [str(each)]) for text, each in zip(completions, answer, strict=True)]


items = [{"prompt": f"{a - 3 * d}, {a - 2 * d}, {a - d},", "answer": a} for a in range(37, 100) for d in range(1, 10)]
rows = Dataset.from_list(items).train_test_split(test_size=256, seed=0)

length = {"inner_steps": args.inner_steps} if args.inner_steps else {"round_seconds": 30}
run = peer.Run("grpo", rounds=args.rounds, peers=args.peers, unit="samples", task={"base": args.base}, **length)
swarm = peer.Swarm(args.link or run, home=args.home).open()

settings = GRPOConfig(
    f"{args.home}/trainer",
    learning_rate=args.lr,
    per_device_train_batch_size=16,
    num_generations=4,
    num_generations_eval=1,
    max_completion_length=3,
    gradient_checkpointing=False,
    save_strategy="no",
    bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(including_emulation=False),
)
trainer = GRPOTrainer(
    swarm.run.task["base"],
    is_correct,
    settings,
    train_dataset=rows["train"],
    peft_config=LoraConfig(r=8, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
)
peer.integrations.connect(trainer, swarm)
trainer.train()
if not swarm.is_one_model:
    raise SystemExit("this model is not known to be the swarm's final model")
trainer.model.save_pretrained(f"{args.home}/adapter")
trainer.evaluate(rows["test"])
print(f"correct answers: {trainer.state.log_history[-1]['eval_reward']:.1%}")

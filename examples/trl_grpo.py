"""Teach a model arithmetic by reinforcement learning in a swarm, with TRL's GRPOTrainer. Needs `pip install trl`.

Most of a step is spent on generating answers, so little bandwidth is needed. Run these in separate terminals. The first
one prints the join link for the second.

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
parser.add_argument("--rounds", type=int, default=40)
parser.add_argument("--round-seconds", type=float, default=30)
parser.add_argument("--inner-steps", type=int, help="steps per round, in place of --round-seconds")
parser.add_argument("--peers", type=int, help="number of peers to wait for")
args = parser.parse_args()


def is_correct(completions, answer, **_):
    return [float(re.findall(r"\d+", text)[:1] == [each]) for text, each in zip(completions, answer, strict=True)]


sums = [{"prompt": f"{a} + {b} =", "answer": str(a + b)} for a in range(50) for b in range(50)]
rows = Dataset.from_list(sums).train_test_split(test_size=64, seed=0)

length = {"inner_steps": args.inner_steps} if args.inner_steps else {"round_seconds": args.round_seconds}
run = peer.Run("grpo", rounds=args.rounds, peers=args.peers, unit="samples", task={"base": args.base}, **length)
swarm = peer.Swarm(args.link or run, home=args.home).open()

has_gpu = torch.cuda.is_available()
settings = GRPOConfig(
    f"{args.home}/trainer",
    learning_rate=3e-4,
    per_device_train_batch_size=32,
    max_completion_length=4,
    save_strategy="no",
    use_cpu=not has_gpu,
    bf16=has_gpu and torch.cuda.is_bf16_supported(including_emulation=False),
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

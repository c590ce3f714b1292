"""Train a small byte-level language model in a swarm with transformers' Trainer.

Run these in separate terminals. The first one prints the join link for the second.

    python examples/hf_trainer.py /tmp/ann README.md
    python examples/hf_trainer.py /tmp/ben docs/tutorial.md --link LINK
"""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home", help="folder for this peer's checkpoints")
parser.add_argument("text", type=Path, help="file to train on")
parser.add_argument("--test", type=Path, default=Path("CONTRIBUTING.md"), help="file to measure the final loss on")
parser.add_argument("--link", help="join link printed by another peer")
parser.add_argument("--rounds", type=int, default=40)
args = parser.parse_args()
torch.set_num_threads(1)  # several peers share this machine


def read(path):
    return [{"input_ids": each, "labels": each} for each in torch.tensor(list(path.read_bytes())).unfold(0, 64, 64)]


rows = read(args.text)
config = GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config)
settings = TrainingArguments(
    output_dir=f"{args.home}/trainer",
    learning_rate=3e-3,
    lr_scheduler_type="cosine",
    warmup_steps=20,
    max_steps=1000,  # This schedule is stretched over the run, however many steps each peer takes.
    save_strategy="no",  # The swarm saves and resumes.
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, settings, train_dataset=rows[16:], eval_dataset=rows[:16])

exchange = peer.ExchangeConfig(non_iid=True)  # Each peer has its own text.
run = peer.Run("bytes", rounds=args.rounds, round_seconds=2, unit="tokens", exchange=exchange)
swarm = peer.integrations.connect(trainer, peer.Swarm(args.link or run, home=args.home))
trainer.train()
if not swarm.is_one_model:
    raise SystemExit("this model is not known to be the swarm's final model")
print(f"test loss: {trainer.evaluate(read(args.test))['eval_loss']:.4f}")

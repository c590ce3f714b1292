"""Train a small byte-level language model in a swarm with transformers' Trainer. Needs accelerate.

Run these in separate terminals. The first one prints the join link for the second.

    python examples/hf_trainer.py /tmp/ann README.md
    python examples/hf_trainer.py /tmp/ben docs/tutorial.md --link LINK
"""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home", help="folder for this peer's checkpoints")
parser.add_argument("text", type=Path, help="file to train on")
parser.add_argument("--link", help="join link printed by another peer")
parser.add_argument("--rounds", type=int, default=30)
args = parser.parse_args()
torch.set_num_threads(1)  # several peers share this machine

sequences = torch.tensor(list(args.text.read_bytes())).unfold(0, 64, 64)
dataset = [{"input_ids": each, "labels": each} for each in sequences]
config = GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config).to("cuda" if torch.cuda.is_available() else "cpu")


class StopWithSwarm(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = opt.finished


# Peers take different numbers of steps, so the run sets the length and the learning rate schedule.
run = peer.Run("bytes", rounds=args.rounds, round_seconds=3, schedule=peer.ScheduleConfig("cosine", warmup_rounds=0.5))
with peer.Swarm(args.link or run, home=args.home) as swarm:
    opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters(), lr=3e-3))
    settings = TrainingArguments(
        output_dir=f"{args.home}/trainer",
        max_steps=10**9,
        lr_scheduler_type="constant",
        seed=opt.shard + 1024 * opt.progress.round,  # the data order differs per peer and restart
        save_strategy="no",  # the swarm saves and resumes
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
    )
    trainer = Trainer(model, settings, train_dataset=dataset, optimizers=(opt, None), callbacks=[StopWithSwarm()])
    trainer.train()

print(f"loss on this peer's text: {trainer.evaluate(dataset[:64])['eval_loss']:.3f}")

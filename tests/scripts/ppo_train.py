"""PPO in the habits of CleanRL. Numbered comments refer to "Porting a script" in docs/library.md."""

import argparse
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.distributions import Normal

import peer

parser = argparse.ArgumentParser()
parser.add_argument("home")
parser.add_argument("--link")
parser.add_argument("--peers", type=int, default=1)
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--lr", type=float, default=2e-2)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--resume", type=Path)
args = parser.parse_args()

SIZE = 8  # of an observation and of an action
NUM_ENVS = 32
EPISODE_STEPS = 16
EPISODES_PER_ROLLOUT = 3
UPDATE_EPOCHS = 4
MINIBATCHES = 4
REWARD_SCALE = 0.1
GAMMA = 0.9
GAE_LAMBDA = 0.8
SAVE_INTERVAL = 96


class Environments:
    """Points that must be steered to the origin with rotated controls. The sensors have an offset and a scale."""

    def __init__(self, count: int, seed: int) -> None:
        self.generator = torch.Generator().manual_seed(seed)
        self.controls = torch.linalg.qr(torch.randn(SIZE, SIZE, generator=torch.Generator().manual_seed(0))).Q
        self.position = torch.zeros(count, SIZE)

    def reset(self) -> Tensor:
        self.position.normal_(generator=self.generator)
        return 50 + 10 * self.position

    def step(self, action: Tensor) -> tuple[Tensor, Tensor]:
        self.position += 0.2 * action.clamp(-1, 1) @ self.controls
        return 50 + 10 * self.position, -self.position.square().mean(1)


class Normalizer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.mean: Tensor = nn.Buffer(torch.zeros(SIZE))
        self.var: Tensor = nn.Buffer(torch.ones(SIZE))
        self.count: Tensor = nn.Buffer(torch.tensor(1e-4))

    def forward(self, observation: Tensor) -> Tensor:
        if self.training:
            self.count += len(observation)
            share = len(observation) / self.count
            shift = observation.mean(0) - self.mean
            self.mean += share * shift
            self.var.lerp_(observation.var(0, correction=0) + (1 - share) * shift**2, share)
        return (observation - self.mean) / (self.var + 1e-8).sqrt()


class Agent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.normalizer = Normalizer()
        self.actor = nn.Sequential(nn.Linear(SIZE, 32), nn.Tanh(), nn.Linear(32, SIZE))
        self.critic = nn.Sequential(nn.Linear(SIZE, 32), nn.Tanh(), nn.Linear(32, 1))
        self.log_std = nn.Parameter(torch.zeros(SIZE))

    def forward(self, state: Tensor) -> tuple[Normal, Tensor]:
        return Normal(self.actor(state), self.log_std.exp(), validate_args=False), self.critic(state)[:, 0]


@torch.no_grad()
def play_episode() -> list[Tensor]:
    """Return the states, actions, log-probabilities, advantages and returns of one episode in each environment."""
    observation = envs.reset()
    steps = []
    for _ in range(EPISODE_STEPS):
        opt.poll()  # 8. Reinforcement learning
        state = model.normalizer(observation)
        policy, value = model(state)
        action = policy.sample()
        observation, reward = envs.step(action)
        steps.append((state, action, policy.log_prob(action).sum(1), REWARD_SCALE * reward, value))
    states, actions, log_probs, rewards, values = map(torch.stack, zip(*steps, strict=True))
    advantages = rewards - values
    for t in reversed(range(EPISODE_STEPS - 1)):
        advantages[t] += GAMMA * (values[t + 1] + GAE_LAMBDA * advantages[t + 1])
    return [each.flatten(0, 1) for each in (states, actions, log_probs, advantages, advantages + values)]


def compute_loss(states: Tensor, actions: Tensor, log_probs: Tensor, advantages: Tensor, returns: Tensor) -> Tensor:
    policy, values = model(states)
    ratio = (policy.log_prob(actions).sum(1) - log_probs).exp()
    advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
    policy_loss: Tensor = -torch.min(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages).mean()
    return policy_loss + 0.25 * nn.functional.mse_loss(values, returns)


@torch.no_grad()
def evaluate() -> None:
    model.eval()
    test_envs = Environments(500, seed=0)
    observation = test_envs.reset()
    cost = 0.0
    for _ in range(EPISODE_STEPS):
        observation, reward = test_envs.step(model(model.normalizer(observation))[0].mean)
        cost -= float(reward.mean())
    print(f"validation cost: {cost:.4f}", flush=True)
    model.train()


torch.manual_seed(1)
model = Agent()
if args.resume:  # 5. Checkpoints: load before peer.Optimizer
    model.load_state_dict(torch.load(args.resume))

run = peer.Run("ppo", rounds=10_000, round_seconds=2, tokens=args.steps, peers=args.peers)
adam = torch.optim.Adam(model.parameters(), lr=args.lr, eps=1e-5)
swarm = peer.Swarm(args.link or run, home=args.home)
opt = peer.Optimizer(swarm, model, adam, buffers={"normalizer.*": "average"})  # 8. Reinforcement learning
torch.manual_seed(opt.seed)  # 1. Data
envs = Environments(NUM_ENVS, seed=opt.seed + 1)  # 8. Reinforcement learning
update = opt.progress.total_steps  # 5. Checkpoints

args.out.mkdir(exist_ok=True)
evaluate()
while not opt.finished:  # 2. Schedule
    opt.param_groups[0]["lr"] = args.lr * (1 - opt.schedule_position())  # 2. Schedule
    episodes = [play_episode() for _ in range(EPISODES_PER_ROLLOUT)]
    rollout = [torch.cat(each) for each in zip(*episodes, strict=True)]
    epochs = [torch.randperm(len(rollout[0])) for _ in range(UPDATE_EPOCHS)]
    for indices in torch.cat(epochs).chunk(UPDATE_EPOCHS * MINIBATCHES):
        if opt.finished:  # 2. Schedule
            break
        loss = compute_loss(*(each[indices] for each in rollout))
        opt.zero_grad()
        torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        opt.step(loss=loss)
        update += 1
        if update % SAVE_INTERVAL == 0:
            torch.save(model.state_dict(), args.out / "agent.pt")
            evaluate()

if not opt.finish():  # 6. The final model
    raise SystemExit("this model is not known to be the swarm's final model")
torch.save(model.state_dict(), args.out / "agent.pt")
evaluate()

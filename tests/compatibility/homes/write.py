"""Write homes in every role and state to the current folder, with the installed release. See `add`.

daemon/STATE/ROLE, script/STATE/ROLE    invitation-only runs, in the order of `STATES`
preset, unorganized, readme/my-net      `peer join --model gpt-nano`, and two scripts
lora, base, chats                       an interrupted fine-tuning run, its base model and its data
bootstrap, job                          real processes, from 0.8.0 on
contents.json                           what the release itself reads from each home, and the links
"""

import asyncio
import json
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import peer
from peer.lm.manifest import load_run
from peer.lm.models.tokenizer import load_tokenizer
from peer.net.identity import Identity
from peer.replica.checkpoints import checkpoint_list
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.invitations import appoint, invite
from peer.simulation.virtual_runtime import VirtualProcess, run_virtual
from peer.statesync.rollback import pin_checkpoint
from peer.system import runtime
from peer.system.home import Home
from tests.compatibility.homes import programs
from tests.compatibility.homes.contents import read_home
from tests.compatibility.homes.programs import EXTENDED_ROUNDS, Program, Team, peer_join
from tests.support.memory_swarm import MemorySwarm

STATES = ("training", "finished", "extended", "rolled-back")
"""In the last state, the organizer has signed a rollback that no peer has applied yet."""

CHAT_TEMPLATE = (
    "{% for each in messages %}{{ each.role + ': ' + each.content + eos_token }}{% endfor %}"
    "{{ 'assistant: ' if add_generation_prompt else '' }}"
)

JOB_STEPS = 5
LEFT_OUT = ("cache", "lock")
"""Names that are not kept. The lock file names the host."""


def amend(home: Home, change: Any) -> None:
    """Sign the amendment that `change` returns for the next draft and the run."""
    run = load_run(home.manifest)
    store = AmendmentStore(run, home.amendment(run.run_id))
    draft = organizer.draft_amendment(run, store.current, confirmed=True, start_over=False)
    organizer.sign_and_save(store, change(draft, run), organizer.organizer_key(home, run))


def roll_back(home: Home) -> None:
    """Sign a rollback to the oldest checkpoint. Unlike `peer run rollback`, this does not dial the run's server."""
    entry = min(checkpoint_list.entries(home.path), key=lambda each: each.round)
    pin_checkpoint(home, load_run(home.manifest), entry.path)
    donor = organizer.own_peer_id(home)
    amend(home, lambda draft, run: organizer.with_rollback(draft, run, entry.round, entry.sha256, donor))


async def write_team(kind: str) -> str:
    """Take a run through all states, and return the member's link."""
    folder = Path(kind, "live")
    home = Home(folder / "organizer")
    links = {}

    def admit_all(draft: Amendment, run: Any) -> Amendment:
        access, invited = invite(draft.access, run, home, ["member", "absent friend"])
        access, _, links["server"] = appoint(access, run, home, "127.0.0.1", 7701)
        links["member"] = invited["member"]
        return replace(draft, access=replace(access, blocked=frozenset([Identity.generate().peer_id])), lr=5e-3)

    async def play(last_round: int | None) -> None:
        with ExitStack() as resources:
            team = Team(kind, folder, resources)
            members = await team.start_all(str(links["member"]))
            if last_round is None:
                await asyncio.gather(*(each.result for each in members))
                assert all(each.verdict == "one-model" for each in members)
                await asyncio.sleep(60)
            else:
                await members[0].reach(last_round)
            await team.stop()

    if kind == "daemon":
        with peer_join(home, **programs.ORGANIZER_FLAGS):
            pass
    else:
        peer.create_run(programs.script_run(), home.path, invitation_only=True).store(home)
    amend(home, admit_all)
    for role, link in links.items():
        Team(kind, folder, ExitStack()).admit(role, link)
    for state in STATES:
        if state == "extended":
            amend(home, lambda draft, run: organizer.with_rounds(draft, run, programs.ROUNDS, EXTENDED_ROUNDS))
        if state == "rolled-back":
            roll_back(home)
        else:
            await play({"training": 4, "finished": None, "extended": 8}[state])
        shutil.copytree(folder, Path(kind, state))
    shutil.rmtree(folder)
    return str(links["member"])


def write_fine_tuning_inputs() -> None:
    """Write a tiny chat model, and a dataset with two splits."""
    base = Path("base")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = LlamaConfig(vocab_size=257, bos_token_id=None, eos_token_id=256, tie_word_embeddings=True, **sizes)
    LlamaForCausalLM(config).save_pretrained(base)
    load_tokenizer("bytes").save(base)
    (base / "chat_template.jinja").write_text(CHAT_TEMPLATE)
    Path("chats").mkdir()
    for split, numbers in {"train": range(60), "test": range(60, 70)}.items():
        turns = ({"user": f"What follows {each}?", "assistant": f"It is {each + 1}."} for each in numbers)
        rows = ({"messages": [{"role": role, "content": text} for role, text in each.items()]} for each in turns)
        Path("chats", f"{split}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


async def write_virtual_homes() -> dict[str, Any]:
    """Write the homes of the virtual peers, and return the members' links and the time at the end."""
    links = {kind: await write_team(kind) for kind in ("daemon", "script")}
    with peer_join(Home("preset"), model="gpt-nano"):  # It has no checkpoint, which would take megabytes.
        pass
    with programs.fine_tune() as tuner:
        await tuner.reach(2)
        await tuner.stop()
    world = MemorySwarm(Path(), programs.script_run())
    alone = Program(world, "unorganized", world.run, programs.train, organize=False)
    await alone.reach(2)
    await alone.stop()
    world = MemorySwarm(Path("readme"), world.run)
    await VirtualProcess("readme").start_thread(lambda: programs.run_readme(Path("README.md"), world, max_steps=32))
    return {"links": links, "time_s": runtime.time()}


def job_command(home: str, steps: int) -> list[str]:
    """Return the command that runs job.py on two ranks."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    return [sys.executable, *torchrun, str(Path(__file__).with_name("job.py")), home, str(steps)]


def write_real_homes() -> None:
    """Run a job, and a bootstrap node with which a script leaves its last record."""
    subprocess.run(job_command("job", JOB_STEPS), check=True)
    options = ["--home", "bootstrap", "--listen", "127.0.0.1", "--port", "0"]
    with subprocess.Popen([sys.executable, "-m", "peer.cli", "bootstrap", *options]) as node:
        try:
            while not (address := Home("bootstrap").read_address()):
                assert node.poll() is None
                time.sleep(0.1)
            settings: dict[str, Any] = {"listen": "127.0.0.1", "lan": False, "port_mapping": False}
            with peer.Swarm(programs.script_run(), "connected", bootstrap=[address], **settings) as swarm:
                model = torch.nn.Linear(4, 1)
                optimizer = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
                while not optimizer.finished:
                    model(torch.randn(8, 4)).square().mean().backward()
                    optimizer.step()
        finally:
            node.terminate()


def main() -> None:
    torch.set_num_threads(1)
    for name, text in programs.INPUTS.items():
        Path(name).write_text(text)
    write_fine_tuning_inputs()
    found = run_virtual(write_virtual_homes())
    if not peer.__version__.startswith("0.7."):  # It had no jobs, and its DHT needed another program.
        write_real_homes()
    for name in LEFT_OUT:
        for path in list(Path().rglob(name)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    homes = {str(each.parent): read_home(each.parent) for each in sorted(Path().rglob("identity.key"))}
    Path("contents.json").write_text(json.dumps({"version": peer.__version__, **found, "homes": homes}, indent=1))


if __name__ == "__main__":
    main()

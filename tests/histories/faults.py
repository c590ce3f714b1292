"""The things that happen to a swarm. To add a kind, subclass `Fault` and list it in `KINDS`."""

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Literal, Self

from peer.errors import ConfigError
from peer.replica.checkpoints import checkpoint_list
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.statesync.rollback import pin_checkpoint
from peer.system.home import Home

if TYPE_CHECKING:
    from tests.histories.world import World


@dataclass(frozen=True)
class Fault:
    """Something that happens to the peer with the index `peer`. Faults may overlap.

    Attributes:
        weight: Relative frequency of this kind.
        permanent_share: Fraction of the faults of this kind whose duration is infinite.
        is_harmless: Whether the fault is no excuse for anything.
    """

    weight: ClassVar[float] = 1.0
    permanent_share: ClassVar[float] = 0.0
    needs_organizer: ClassVar[bool] = False
    is_harmless: ClassVar[bool] = False

    peer: int
    at_s: float
    duration_s: float

    @classmethod
    def draw(cls, rng: random.Random, peers: int, at_s: float, duration_s: float) -> Self:
        """Return a random fault of this kind."""
        return cls(rng.randrange(peers), at_s, duration_s)

    async def inject(self, world: World) -> None:
        """Cause the fault, and return when it is over."""
        raise NotImplementedError


@dataclass(frozen=True)
class Leave(Fault):
    """The user presses Ctrl-C, and starts the script again later."""

    weight = 1.5
    permanent_share = 0.4

    async def inject(self, world: World) -> None:
        machine = world.machines[self.peer]
        await machine.stop()
        if self.duration_s < math.inf:
            await asyncio.sleep(self.duration_s)
            machine.start()


@dataclass(frozen=True)
class Crash(Fault):
    """The process is killed, and is started again later."""

    weight = 2.0
    permanent_share = 0.3

    async def inject(self, world: World) -> None:
        machine = world.machines[self.peer]
        machine.crash()
        if self.duration_s < math.inf:
            await asyncio.sleep(self.duration_s)
            machine.start()


@dataclass(frozen=True)
class LostDisk(Fault):
    """The organizer's machine is destroyed, and is later restored from the two keys that the organizer has saved."""

    async def inject(self, world: World) -> None:
        machine = world.machines[self.peer]
        machine.crash()
        machine.restore_keys()
        await asyncio.sleep(self.duration_s)
        machine.start()


@dataclass(frozen=True)
class Pause(Fault):
    """The user runs `peer pause`, and later `peer resume`."""

    weight = 2.5

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("paused", self.duration_s)


@dataclass(frozen=True)
class Stall(Fault):
    """The script stops calling the optimizer, while its network keeps running."""

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("stalled", self.duration_s)


@dataclass(frozen=True)
class Sleep(Fault):
    """The machine is suspended."""

    weight = 1.5

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("asleep", self.duration_s)


@dataclass(frozen=True)
class SlowConnection(Fault):
    """An exchange takes several seconds."""

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("slow", self.duration_s)


@dataclass(frozen=True)
class FullDisk(Fault):
    """No file can be saved."""

    permanent_share = 0.2

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("disk-full", self.duration_s)


@dataclass(frozen=True)
class Error(Fault):
    """Every call of some kind raises an exception. If the peer fails, it is started again when the fault is over.

    Attributes:
        site: "fft" and "fft-memory" are in the codec, and the latter is how cuFFT reports low memory. "dial", "publish"
            and "members" are calls to the network. "eval" and "script" are in the user's code.
    """

    weight = 2.5
    permanent_share = 0.25

    site: str = "fft"

    @classmethod
    def draw(cls, rng: random.Random, peers: int, at_s: float, duration_s: float) -> Self:
        site = rng.choice(("fft", "fft", "fft", "fft-memory", "dial", "publish", "members", "eval", "script"))
        return cls(rng.randrange(peers), at_s, duration_s, site)

    async def inject(self, world: World) -> None:
        machine = world.machines[self.peer]
        await machine.suffer(self.site, self.duration_s)
        if self.duration_s < math.inf and machine.has_failed:
            machine.start()


@dataclass(frozen=True)
class Partition(Fault):
    """A group of peers is cut off from the others."""

    weight = 2.0

    group: tuple[int, ...] = ()

    @classmethod
    def draw(cls, rng: random.Random, peers: int, at_s: float, duration_s: float) -> Self:
        group = sorted(rng.sample(range(peers), rng.randint(1, peers // 2)))
        return cls(group[0], at_s, duration_s, tuple(group))

    async def inject(self, world: World) -> None:
        await world.partition(self.group, self.duration_s)


@dataclass(frozen=True)
class StreamCut(Fault):
    """A peer uses the DHT, but has no streams to or from other peers, as if its relay had failed."""

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("no-streams", self.duration_s)


@dataclass(frozen=True)
class DhtCut(Fault):
    """A peer is cut off from the DHT and the public node, but its streams work."""

    async def inject(self, world: World) -> None:
        await world.machines[self.peer].suffer("no-dht", self.duration_s)


@dataclass(frozen=True)
class Export(Fault):
    """Somebody downloads the exact model of each peer."""

    is_harmless = True

    @classmethod
    def draw(cls, rng: random.Random, peers: int, at_s: float, duration_s: float) -> Self:
        # Earlier than other faults, so that the donors' snapshots become outdated.
        return cls(0, round(at_s * rng.choice((0.1, 0.1, 1.0)), 2), 0.0)

    async def inject(self, world: World) -> None:
        for machine in world.machines:
            await world.export(machine)


@dataclass(frozen=True)
class RobustExport(Export):
    """Somebody exports the swarm's model with the code of `peer export LINK`."""

    async def inject(self, world: World) -> None:
        await world.export_swarm()


@dataclass(frozen=True)
class Amend(Fault):
    """The organizer runs `peer run amend` or `peer run rollback`, and starts the local peer as the command advises.

    Attributes:
        amount: Number of rounds by which the run is extended, after which it ends, or that are rolled back.
    """

    weight = 4.0
    needs_organizer = True

    change: Literal["extend", "finish", "lr", "rollback"] = "extend"
    amount: int = 1

    @classmethod
    def draw(cls, rng: random.Random, peers: int, at_s: float, duration_s: float) -> Self:
        return cls(0, at_s, 0.0, rng.choice(("extend", "finish", "lr", "rollback", "rollback")), rng.randint(1, 3))

    async def inject(self, world: World) -> None:
        amend(world, partial(self._revise, world, world.machines[self.peer].home))

    def _revise(self, world: World, home: Home, draft: Amendment) -> Amendment:
        run = world.run
        saved = checkpoint_list.newest(home.path)
        present = saved.round if saved else 0
        match self.change:
            case "extend":
                return organizer.with_rounds(draft, run, present, draft.last_round(run.rounds) + self.amount)
            case "finish":
                return organizer.with_finish(draft, run, present, self.amount, saved.tokens if saved else 0)
            case "lr":
                return replace(draft, lr=0.02 * self.amount)
            case "rollback":
                rounds = [entry.round for entry in checkpoint_list.entries(home.path)]
                nearest = min(rounds, key=lambda each: abs(present - self.amount - each), default=0)
                entry = checkpoint_list.select(home.path, str(nearest))
                amendment = organizer.with_rollback(draft, run, entry.round, entry.sha256, organizer.own_peer_id(home))
                pin_checkpoint(home, run, entry.path)
                return amendment


def amend(world: World, revise: Callable[[Amendment], Amendment]) -> None:
    """Sign a revision of the latest amendment in the organizer's home, and start its peer."""
    if sign(world, revise):
        world.machines[0].start()


def sign(world: World, revise: Callable[[Amendment], Amendment]) -> bool:
    """Sign a revision of the latest amendment in the organizer's home, and return whether it was valid."""
    machine = world.machines[0]
    store = AmendmentStore(world.run, machine.home.amendment(world.run.run_id))
    try:
        amendment = revise(organizer.draft_amendment(world.run, store.current, confirmed=True, start_over=False))
        organizer.sign_and_save(store, amendment, organizer.organizer_key(machine.home, world.run))
    except ConfigError as error:
        world.history.note("organizer", "message", f"refused: {error}")
        return False
    world.history.note("organizer", "message", amendment.describe(world.run.rounds, world.run.tokens))
    world.history.amendments.append((world.history.now_s, amendment))
    return True


KINDS: tuple[type[Fault], ...] = (
    Leave,
    Crash,
    Pause,
    Stall,
    Sleep,
    SlowConnection,
    FullDisk,
    Error,
    Partition,
    Export,
    Amend,
)

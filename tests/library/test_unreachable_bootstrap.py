"""A script that cannot reach its bootstrap node is told the cause at the start."""

import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from peer.net.identity import Identity
from peer.net.obstacles import Obstacle
from tests.support.process_swarm import DEADLINE_S
from tests.wan.nat_topology import WAN, NatTopology, Node, drop_large_packets, missing_requirement

pytestmark = pytest.mark.realtime

SCRIPT = """
import sys, torch, peer

model = torch.nn.Linear(2, 2)
run = peer.Run("mine", rounds=100, inner_steps=1)
swarm = peer.Swarm(run, sys.argv[1], organize=False, bootstrap=sys.argv[2:], lan=False)
peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters())).step()
swarm.close()
"""


@pytest.fixture
def internet() -> Iterator[NatTopology]:
    if missing := missing_requirement():
        pytest.skip(missing)
    with NatTopology() as internet:
        yield internet


def run_script(host: Node, home: Path, *bootstraps: str) -> str:
    script = host.popen([sys.executable, "-c", SCRIPT, home, *bootstraps], stdout=PIPE, stderr=STDOUT, text=True)
    output: str = script.communicate(timeout=DEADLINE_S)[0]
    assert script.returncode == 0, output
    return output


def test_a_resumed_peer_tells_a_path_that_drops_large_packets_from_a_silent_node(
    tmp_path: Path, internet: NatTopology
) -> None:
    public, host = internet.host(), internet.host()
    command = [sys.executable, "-m", "peer.cli", "bootstrap", "--home", str(tmp_path / "public")]
    with public.popen(command, stdout=PIPE, stderr=STDOUT, text=True) as node:
        try:
            assert node.stdout is not None
            bootstrap = next(line for line in node.stdout if "--bootstrap " in line).split()[-1]
            run_script(host, home := tmp_path / "ann")

            silent = f"/ip4/{internet.host(drops_inbound=True).address}/tcp/7700/p2p/{Identity.generate().dht_id}"
            output = run_script(host, home, silent)
            assert Obstacle.SILENCE.value in output and "MTU" not in output

            drop_large_packets(host, 1420)
            output = run_script(host, home, bootstrap)
            assert Obstacle.LARGE_PACKETS.value in output and "firewall" not in output

            host.run(Obstacle.LARGE_PACKETS.value.partition("sudo ")[2].replace("eth0", WAN))
            output = run_script(host, home, bootstrap)
            assert "MTU" not in output and "no answer" not in output
        finally:
            node.kill()

"""A machine is suspended while a friend trains on, with real processes and NAT."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.wan.linear_swarm import LinearSwarm
from tests.wan.nat_topology import NatTopology, missing_requirement

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize(("sleeper", "is_night"), [("ann", False), ("ann", True), ("ben", True)])
def test_friends_exchange_again_after_a_suspend(tmp_path: Path, sleeper: str, is_night: bool) -> None:
    """Ann is the bootstrap node and the relay. The suspend lasts at least until the sleeper's record has expired."""
    if missing := missing_requirement():
        pytest.skip(missing)
    (tmp_path / "suspends").touch()
    with NatTopology() as internet, closing(LinearSwarm(tmp_path)) as swarm:
        hosts = {"ann": internet.host(), "ben": internet.host(behind="symmetric")}
        processes = {name: swarm.launch(host, name) for name, host in hosts.items()}
        (friend,) = set(hosts) - {sleeper}

        def wait_until_each_has_dialed_the_other() -> None:
            before = len(swarm.events(friend, "exchange"))
            swarm.until(lambda: len({each["role"] for each in swarm.events(friend, "exchange")[before:]}) == 2)

        for name in hosts:
            swarm.join(name)
        wait_until_each_has_dialed_the_other()
        machine = [processes[sleeper], *processes[sleeper].children(recursive=True)]
        with hosts[sleeper].unplugged():
            for each in machine:
                each.suspend()
            try:
                swarm.until(lambda: (tmp_path / f"{friend}.live").read_text() == "0")
                if is_night:
                    (tmp_path / "morning").touch()
            finally:
                for each in machine:
                    each.resume()
        wait_until_each_has_dialed_the_other()
        assert not [name for name in hosts if "clock" in swarm.log(name)]

"""Sign the swarm's run and appoint its auxiliary peer, unless that has been done: organize.py MANIFEST VOLUME HOST.

The slow peer is the organizer, because it is the only peer with a fixed home. It passes the appointment on. The other
containers read the signed run, the auxiliary peer's link and its multiaddr from files in the volume.
"""

import subprocess
import sys
from pathlib import Path

from peer.net.join_link import JoinLink


def main(manifest: str, volume: str, host: str) -> None:
    """Write run.toml, appointment and address to the volume."""
    folder = Path(volume)
    run = folder / "run.toml"
    if (folder / "address").exists():
        return
    home = ["--home", str(folder / "slow-peer-1")]
    run.unlink(missing_ok=True)  # left by a start that has failed
    subprocess.run(["peer", "run", "new", str(run), "--run", manifest, *home], check=True)
    command = subprocess.check_output(["peer", "run", "appoint", host, "--run", str(run), *home], text=True)
    link = JoinLink.parse(command)
    (folder / "appointment").write_text(str(link))
    (folder / "address").write_text(link.bootstraps[0])


if __name__ == "__main__":
    main(*sys.argv[1:])

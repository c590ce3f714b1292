"""Messages that name two incompatible versions, and the command that installs the right one."""

from peer.net.version import PROTOCOL, Version
from peer.system.installation import Installation, installer_command


def describe_swarm_version(other: Version) -> str:
    """Return the error for a peer that cannot join, because the swarm has another version, be it newer or older."""
    return (
        f"the peers of this run use {other}, but this machine has {Version()}; to join them, install their version: "
        f"{Installation.detect().release_command(other.release)}"
    )


def describe_needed_release(release: str) -> str:
    """Return the message for a peer whose organizer has announced another release, which is all that it quotes."""
    return (
        f"the organizer has announced that this run needs peerloom {release}, but this machine has "
        f"{Version().release}; install it, and then start again as before: "
        f"{Installation.detect().release_command(release)}"
    )


def describe_skew(other: Version, who: str) -> str:
    """Return the warning for a peer that trains without some others, which says which side must upgrade, and how.

    Args:
        other: An incompatible version.
        who: A plural noun phrase for the peers that use this version.
    """
    advice = f"those peers must upgrade: {installer_command()}"
    if other.protocol > PROTOCOL:
        advice = f"this machine must upgrade: {Installation.detect().release_command(other.release)}"
    return f"{who} use {other}, but this machine has {Version()}; {advice}"


def describe_unknown_format(what: str) -> str:
    """Return the error message for data that was written by another version, which is not known.

    Args:
        what: Description of the data, used as the subject of the message.
    """
    return (
        f"{what} is in a format unknown to {Version()}; install the version that it comes from, or try the newest: "
        f"{Installation.detect().release_command()}"
    )

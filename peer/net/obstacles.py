"""Why a connection has failed, and on which side its user has to look for the cause."""

from enum import Enum

from peer.errors import Unreachable


class Obstacle(Enum):
    """The reason why a connection attempt failed. Each value completes a sentence that begins with the address."""

    SILENCE = "does not answer, so either it is offline, or a firewall on one of the two sides drops the connection"
    LARGE_PACKETS = (
        "answers small packets, but its TLS handshake stalls, so the path probably drops large packets, as with a VPN "
        "under WSL2. Lower this machine's MTU, for example with: sudo ip link set dev eth0 mtu 1280"
    )
    NO_ROUTE = "cannot be reached from this side, because this machine's network has no route to it"
    UNKNOWN_NAME = "cannot be reached, because this machine cannot resolve that name"
    REFUSED = (
        "cannot be reached, because nothing listens on that side, unless this network's firewall rejects the connection"
    )
    CLOSED = (
        "has closed the connection during the TLS handshake, so either that side is stopping or busy, its port is "
        "forwarded to a peer that is not running, or a firewall has cut the connection"
    )
    NO_PEER = "is not a peer, so either that side runs another program or version, or this network intercepts TLS"
    OTHER_KEY = "has failed the key verification, so either that side has a new identity, or TLS is intercepted"
    PRIVATE = "is not dialed, because it is more private than the source from which this peer has learned it"
    PROXY = "cannot be reached directly, nor through the proxy in this machine's HTTPS_PROXY, which may allow only 443"


class DialError(Unreachable):
    """Raised when no connection to "host:port" comes about."""

    def __init__(self, place: str, obstacle: Obstacle) -> None:
        super().__init__(f"{place} {obstacle.value}")
        self.obstacle = obstacle


_OBSTACLE_BY_PHRASE = {
    "certificate_verify_failed": Obstacle.OTHER_KEY,
    "connection refused": Obstacle.REFUSED,
    "network is unreachable": Obstacle.NO_ROUTE,
    "assign requested address": Obstacle.NO_ROUTE,
    "address family": Obstacle.NO_ROUTE,
    "not permitted": Obstacle.NO_ROUTE,
    "resolving": Obstacle.UNKNOWN_NAME,
    "resolution": Obstacle.UNKNOWN_NAME,
    "timed out": Obstacle.SILENCE,
    "connection reset": Obstacle.CLOSED,
    "socket closed": Obstacle.CLOSED,
    "broken pipe": Obstacle.CLOSED,
    "handshake": Obstacle.NO_PEER,
}


def recognize_obstacle(error: str) -> Obstacle:
    """Return the obstacle that an error message of the operating system or of gRPC describes.

    The text has to be matched, because gRPC has no separate status codes for these causes.
    """
    return next(
        (obstacle for phrase, obstacle in _OBSTACLE_BY_PHRASE.items() if phrase in error.lower()), Obstacle.SILENCE
    )

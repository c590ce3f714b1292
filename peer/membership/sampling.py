"""Maintain a partial view of the swarm through peer sampling, at a cost that is independent of the swarm's size.

Each peer maintains a random sample of the live peers. It obtains their signed records in two ways:

    DHT        A peer's record is stored under key h mod K of its run, where h is a hash of its peer id. K grows with
               the swarm, so that every key holds about `RECORDS_PER_KEY` records. A peer reads a few random keys at
               a time. This yields a uniform sample, and the number of records per key indicates the swarm's size.
    exchanges  The responder of an exchange sends the initiator a few random records from its own sample. This is
               the pull variant of the protocol by Jelasity et al. (2007). It requires no lookup and puts no load
               on the DHT.

`peer.net.dht_keys` describes how the peers agree on K.

The caller verifies the signatures of records.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from peer.net.dht_keys import RandomSampler
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member

CLOCK_SLACK_S = 15.0
"""Tolerance for clock skew in seconds, added to `LIFE_S`.

Records with a remaining lifetime above `LIFE_S` + `CLOCK_SLACK_S` are ignored, because they would displace the records
of honest peers.
"""

MAX_PER_PARTNER = 16
"""Maximum number of records in a sample that may originate from a single partner."""

CAPACITY = 512


class _LiveRecords(NamedTuple):
    """Those of the listed records that are live throughout a period."""

    listed: list[Member]
    records: tuple[Member, ...]
    since_s: float
    until_s: float


class PeerSample:
    """The latest known record of each sampled peer.

    A record that was not read from the DHT is attributed to the partner that sent it first. Each partner can contribute
    only a limited number of records and cannot evict records contributed by other partners.

    The training thread reads the sample while the event loop adds to it. `add` therefore replaces the records in a
    single assignment and never modifies them in place.
    """

    def __init__(self, own_id: str, random: RandomSampler) -> None:
        self._own_id = own_id
        self._random = random
        self._known: dict[str, tuple[Member, str]] = {}
        self._listed: list[Member] = []  # the records that are not tombstones, sorted by peer id
        self._live = _LiveRecords(self._listed, (), 0.0, 0.0)

    def add(self, records: Iterable[Member], now_s: float, partner: str = "") -> None:
        """Add the records that are new and have not expired.

        `partner` is the id of the peer that sent the records, or an empty string if they were read from the DHT.
        """
        sample = dict(self._known)
        for record in records:
            known = sample.get(record.peer_id)
            if record.peer_id == self._own_id or not now_s < record.expires_s <= now_s + LIFE_S + CLOCK_SLACK_S:
                continue
            if known is None or known[0].expires_s < record.expires_s:
                sample[record.peer_id] = record, partner if known is None else known[1]
        sample = {peer: known for peer, known in sample.items() if known[0].expires_s > now_s}
        if partner:
            from_partner = [peer for peer, (_, sender) in sample.items() if sender == partner]
            self._drop_some(sample, from_partner, MAX_PER_PARTNER)
        self._drop_some(sample, list(sample), CAPACITY)
        self._known = sample
        self._listed = [record for _, (record, _) in sorted(sample.items()) if record.addresses]

    def live(self, now_s: float) -> tuple[Member, ...]:
        """Return the records of live peers, sorted by peer id. It is the same object until one is added or expires."""
        listed = self._listed
        live = self._live
        if live.listed is not listed or not live.since_s <= now_s < live.until_s:
            records = tuple(record for record in listed if record.expires_s > now_s)
            until_s = min((record.expires_s for record in records), default=math.inf)
            live = self._live = _LiveRecords(listed, records, now_s, until_s)
        return live.records

    def records(self, now_s: float) -> list[Member]:
        """Return the unexpired records, including the tombstones of peers that have left."""
        return [record for record, _ in self._known.values() if record.expires_s > now_s]

    def select(self, now_s: float) -> list[Member]:
        """Return a random sample of records to send to a partner.

        The sample may include the records of peers that have left.
        """
        known = self.records(now_s)
        return self._random.sample(known, min(MAX_PER_PARTNER, len(known)))

    def _drop_some(self, sample: dict[str, tuple[Member, str]], peers: list[str], limit: int) -> None:
        for peer in self._random.sample(peers, max(0, len(peers) - limit)):
            del sample[peer]

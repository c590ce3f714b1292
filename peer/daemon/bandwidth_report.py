"""Tells the user how many bits this peer uploads per trained token, and whether bandwidth limits training."""

from __future__ import annotations

import logging
import math

from peer.monitoring.status import Status
from peer.monitoring.upload import Bottleneck, limiting_option
from peer.swarm.config import SwarmConfig
from peer.units import rate, throughput

SCARCE_BITS_PER_TOKEN = 100
AMPLE_BITS_PER_TOKEN = 600
"""Upload per trained token below which bandwidth is the main limit, and above which it hardly matters."""

MIN_ROUND_FRACTION = 0.5
"""Fraction of a round for which a peer must have been averaging before its upload is judged."""

logger = logging.getLogger(__name__)


class BandwidthReporter:
    """Logs what the limits permit once the speed is known, and later what exchanges have really sent."""

    def __init__(self, config: SwarmConfig) -> None:
        self._config = config
        self._reported: set[str] = set()
        self._exchanges = 0

    def report_forecast(self, tokens_per_s: float, allowance_bits_per_s: float | None) -> None:
        """Log an upper bound on the bits per token.

        Args:
            tokens_per_s: The peer's training speed.
            allowance_bits_per_s: Rate at which exchanges may upload, or None if the bandwidth is not measured yet.
        """
        config = self._config
        speed = f"at the speed of the first steps ({throughput(tokens_per_s)} tokens/s)"
        limit = allowance_bits_per_s or min(config.max_upload or math.inf, config.max_download or math.inf)
        if limit == math.inf:
            logger.info(
                f"{speed}, bandwidth is the main limit if exchanges upload less than "
                f"{rate(SCARCE_BITS_PER_TOKEN * tokens_per_s)} ({SCARCE_BITS_PER_TOKEN} bits per token), and hardly "
                f"matters above {rate(AMPLE_BITS_PER_TOKEN * tokens_per_s)}; the first exchanges will measure it"
            )
            return
        bits = limit / tokens_per_s
        option = limiting_option(limit, config.max_upload, config.max_download)
        condition = "partners keep up" if allowance_bits_per_s else "the connection and the partners keep up"
        # A low limit is decisive, whereas a high one may not be reached.
        conclusion = "so" if bits < SCARCE_BITS_PER_TOKEN else f"so if {condition},"
        logger.info(
            f"{speed}, {option} allows {bits:,.0f} bits per token ({rate(limit)}), {conclusion} "
            + self._judge(bits, "allowance", option)
        )

    def report_round(self, status: Status) -> None:
        """Log the bits per token of the round that has just ended, unless the same verdict was logged before."""
        upload = status.upload
        allowance = status.allowance_bits_per_s
        has_exchanged = status.exchanges > self._exchanges
        self._exchanges = status.exchanges
        if not (has_exchanged and upload and allowance and status.tokens_per_s and status.round_s):
            return
        if upload.seconds < MIN_ROUND_FRACTION * status.round_s:
            return
        bits = upload.bits_per_s / status.tokens_per_s
        option = limiting_option(allowance, self._config.max_upload, self._config.max_download)
        verdict = self._judge(bits, upload.find_bottleneck(allowance), option)
        if verdict not in self._reported:
            self._reported.add(verdict)
            logger.info(
                f"in round {status.round}, this peer sent {bits:,.0f} bits per token ({rate(upload.bits_per_s)} at "
                f"{throughput(status.tokens_per_s)} tokens/s), so {verdict}"
            )

    def _judge(self, bits_per_token: float, bottleneck: Bottleneck, option: str) -> str:
        """Say how much bandwidth matters, and what would raise the upload. `option` determines the allowance."""
        if bits_per_token > AMPLE_BITS_PER_TOKEN:
            return "bandwidth hardly matters"
        if bottleneck == "other":
            return (
                "more averaging would speed up training, but exchanges did not use the bandwidth that is allowed; "
                "peer status shows whether partners were busy or unreachable"
            )
        if bottleneck == "partners":
            remedy = "partners have less to spare than this peer, so raising this peer's limits would not help"
        elif option == "--share" and self._config.share >= 1:
            remedy = "exchanges may already use the whole connection"
        else:
            remedy = f"raise {option} if the connection has capacity to spare"
        if bits_per_token < SCARCE_BITS_PER_TOKEN:
            return f"bandwidth is the main limit on what this peer contributes; {remedy}"
        return f"bandwidth is not the main limit, but more of it would speed up training; {remedy}"

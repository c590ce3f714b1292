"""An emulated WAN: real processes in network namespaces, with emulated access links. See README.md in this folder."""

from tests.wan.lines import Line as Line
from tests.wan.lines import Lines as Lines
from tests.wan.relay import Traffic as Traffic
from tests.wan.wan import Wan as Wan

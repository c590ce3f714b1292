"""`peer.net.addresses` encodes and decodes join links, including those mangled by chat programs."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.net.join_link import MAX_BOOTSTRAPS, PREFIX, JoinLink

KEY = "12D3KooWP9TBWwJ4zU7iGMT7ZwaFK8MoTgYqcCLtKdFumW6AfJ2Z"
NEAR = f"/ip4/203.0.113.5/tcp/7700/p2p/{KEY}"
FAR = f"/dns/{'.'.join(['a' * 61] * 4)}/tcp/65535/p2p/{KEY}"
SIX = f"/ip6/2001:db8::5/tcp/1/p2p/{KEY}"
RUN_ID, ORGANIZER = "00" + "5a" * 15, "c3" * 32
SECRET, INVITATION = "00" * 15 + "20", "41" * 16
LINK = JoinLink(RUN_ID, ORGANIZER, (NEAR,), SECRET, INVITATION)


@pytest.mark.parametrize("keys", range(4))
@pytest.mark.parametrize("bootstraps", [(), (NEAR,), (FAR, SIX, NEAR)], ids=len)
def test_join_link_round_trips(keys: int, bootstraps: tuple[str, ...]) -> None:
    organizer, secret, invitation = [*(ORGANIZER, SECRET, INVITATION)[:keys], "", "", ""][:3]
    link = JoinLink(RUN_ID, organizer, bootstraps, secret, invitation)
    assert JoinLink.parse(str(link)) == link


def test_join_link_is_short_and_alphanumeric() -> None:
    assert len(str(LINK)) < 250 and len(str(JoinLink(RUN_ID, "", (NEAR,)))) < 160
    assert str(LINK).removeprefix(PREFIX).isalnum()


def test_join_link_holds_the_first_distinct_bootstraps() -> None:
    others = [NEAR.replace("7700", str(port)) for port in range(1, 9)]
    assert JoinLink(RUN_ID).via([NEAR, NEAR, *others]).bootstraps == (NEAR, *others)[:MAX_BOOTSTRAPS]


@pytest.mark.parametrize(
    "change",
    [
        lambda text: f"  {text}\n",
        lambda text: f"“{text}”.",
        lambda text: f"> {text[:70]}\n> {text[70:]}\n",
        lambda text: f"{text[:50]}=\r\n{text[50:]}",
        lambda text: f"`peer join {text}`",
        lambda text: "\u200b".join([text[:30], text[30:]]),
    ],
)
def test_a_wrapped_or_quoted_link_is_decoded(change: Callable[[str], str]) -> None:
    assert JoinLink.parse(change(str(LINK))) == LINK


@given(st.data())
def test_a_mistyped_character_is_an_error(data: st.DataObject) -> None:
    text = str(LINK)
    at = data.draw(st.integers(len(PREFIX), len(text) - 1))
    other = data.draw(st.sampled_from([each for each in "19AZaz0OIl" if each != text[at]]) | st.just(""))
    with pytest.raises(ConfigError, match="mistyped"):
        JoinLink.parse(text[:at] + other + text[at + 1 :])


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("now", "'now' is not a join link; join links begin with peerloom:"),
        (PREFIX, "damaged"),
        (PREFIX + "z" * 100_000, "damaged"),
    ],
)
def test_other_text_is_refused(text: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        JoinLink.parse(text)


def test_the_bootstraps_of_a_link_follow_the_given_ones() -> None:
    assert Config.load({"link": str(LINK), "home": "none", "bootstrap": (SIX, NEAR)}).bootstrap == (SIX, NEAR)
    assert Config.load({"link": str(LINK), "home": "none"}).bootstrap == (NEAR,)
    assert Config.load({"link": str(LINK), "home": "none"}).model == ""

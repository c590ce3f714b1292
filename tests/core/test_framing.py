"""Splitting a leg into frames and reassembling its parts."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.core.framing import FrameReader, FrameWriter


@given(sizes=st.lists(st.integers(0, 3000), min_size=1, max_size=8), cuts=st.lists(st.integers(1, 4000), max_size=20))
def test_parts_round_trip_for_any_frame_boundaries(sizes: list[int], cuts: list[int]) -> None:
    whole = bytes((7 * i + 3) % 256 for i in range(sum(sizes)))
    reader, offset = FrameReader(sizes), 0
    for size in [*cuts, *([1000] * 40)]:
        if piece := whole[offset : offset + size]:
            reader.add(piece)
            offset += len(piece)
    assert reader.complete
    assert b"".join(bytes(part) for _, part in reader.ready) == whole
    assert [(index, len(part)) for index, part in reader.ready] == [each for each in enumerate(sizes) if each[1]]


@given(sizes=st.lists(st.integers(0, 3000), min_size=1, max_size=8), most=st.integers(1, 4000))
def test_frames_respect_the_size_limit_and_reassemble_the_leg(sizes: list[int], most: int) -> None:
    writer = FrameWriter()
    pieces = [bytes((7 * i + size) % 256 for i in range(size)) for size in sizes]
    for piece in pieces:
        writer.put(piece)
    assert writer.waiting_bytes == sum(sizes)
    payloads = list(iter(lambda: writer.take(most), b""))
    assert b"".join(payloads) == b"".join(pieces)
    assert all(len(payload) <= most for payload in payloads)
    assert writer.waiting_bytes == 0

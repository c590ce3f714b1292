"""`peer.system.progress`: the current activity is reported after a period without output."""

from peer.system.progress import Heartbeat
from tests.support.messages import collect_messages


def test_innermost_activity_is_reported_only_after_a_quiet_period() -> None:
    now_s, messages = 0.0, collect_messages()
    heartbeat = Heartbeat(lambda: now_s)

    def wait(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds
        heartbeat.poll()

    with heartbeat.activity(lambda: "round 1"):
        wait(20)
        heartbeat.record_output()
        wait(20)
        with heartbeat.activity("saving"):
            wait(9)
            wait(9)
        wait(20)
        with heartbeat.activity(""):
            wait(100)
    wait(100)
    assert list(messages) == ["still saving (9 s)", "round 1"]

"""Ordering constraints between the timeouts of different modules, none of which is configurable."""

from dataclasses import fields

from peer.averaging import averager, exchange_driver, exchange_runner, outcomes, partners, protocol
from peer.lm.daemon import daemon
from peer.lm.daemon.config import Config
from peer.membership import member_list
from peer.net import base, grpc_transport, ledbat, limits, network
from peer.net.records.liveness import LIFE_S, LONGEST_INTERVAL_S, SHORTEST_INTERVAL_S
from peer.run.definition import ExchangeConfig


def test_no_timeout_is_configurable() -> None:
    settings = {field.name for kind in (Config, ExchangeConfig) for field in fields(kind)}
    assert not {name for name in settings if "timeout" in name or name.endswith("_s")}


def test_frames_are_acknowledged_before_the_idle_timeout() -> None:
    assert ledbat.LONG_FRAME_S < protocol.ACK_S < exchange_runner.IDLE_TIMEOUT_S


def test_a_stream_at_the_lowest_rate_makes_progress_before_the_idle_timeout() -> None:
    assert (
        8 * exchange_driver.MIN_PROGRESS_BYTES / ledbat.MIN_BITS_PER_S + protocol.ACK_S < exchange_runner.IDLE_TIMEOUT_S
    )


def test_the_outcome_is_queried_for_longer_than_the_partner_needs_to_notice_a_lost_stream() -> None:
    assert outcomes.QUERY_PAUSE_S < outcomes.MAX_QUERY_PAUSE_S < outcomes.QUERY_TIMEOUT_S
    assert base.DIAL_S + outcomes.ANSWER_S + exchange_runner.IDLE_TIMEOUT_S < outcomes.QUERY_TIMEOUT_S
    assert LIFE_S <= outcomes.QUERY_TIMEOUT_S  # as long as other peers consider it alive


def test_a_server_waits_longer_for_the_first_message_than_its_client_takes_to_send_it() -> None:
    assert outcomes.ANSWER_S < limits.FIRST_MESSAGE_TIMEOUT_S


def test_record_outlives_missed_refreshes_and_backoff_grows_beyond_its_lifetime() -> None:
    assert member_list.TICK_S <= SHORTEST_INTERVAL_S < LONGEST_INTERVAL_S < LIFE_S / 2
    assert partners.BUSY_REST_S < partners.FIRST_REST_S < LIFE_S < partners.LONGEST_REST_S


def test_a_daemon_stops_within_ten_seconds() -> None:
    assert exchange_driver.LAST_MESSAGE_S < averager.GRACE_S
    graces_s = (averager.GRACE_S, daemon.STEP_GRACE_S, network.WITHDRAW_TIMEOUT_S)
    assert sum(graces_s) + grpc_transport.STOP_S + grpc_transport.LINGER_S < 10

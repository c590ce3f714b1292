"""The services of a node that need the model, and therefore exist only once the script has created its optimizer."""

from peer.averaging.averager import Averager
from peer.membership.member_list import MemberList
from peer.membership.validation_turns import find_turn
from peer.node.absence import AbsenceMonitor
from peer.node.config import SwarmConfig
from peer.node.ending import Ending
from peer.node.final_check import FinalCheck
from peer.node.history_recorder import HistoryRecorder
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.state import size_of
from peer.replica.validator import Validator
from peer.run.definition import Run
from peer.run.organizer import is_organizer
from peer.statesync.offline_models import OfflineModelAlarm
from peer.statesync.replacer import StateReplacer
from peer.statesync.server import StateServer
from peer.statesync.sync import StateSync
from peer.system.event_log import EventLog
from peer.system.home import Home


class Components:
    """A replica, and the services that validate, save, average, serve and replace it. No task is started."""

    def __init__(
        self, validator: Validator, members: MemberList, home: Home, config: SwarmConfig, events: EventLog
    ) -> None:
        self.validator = validator
        self.replica = replica = validator.replica
        members.work_of = lambda peer_id: replica.state.counter.work_of(peer_id)
        run = replica.run
        max_bytes = config.max_disk or run.disk_budget(size_of(replica.state.weights))
        self.checkpoints = Checkpointer(home.path, run.run_id, events, max_bytes, lost=lambda: home.lease.lost)
        self.checkpoints.keeps_history = replica.is_auxiliary
        self.checkpoints.is_abandoned = lambda generation, round: members.amendment.has_abandoned(generation, round)
        self.averager = Averager(config.bandwidth, members, replica, events, _block_advice(home, run))
        self.history = HistoryRecorder(members, replica, self.averager.gate, home)
        validator.find_turn = lambda: find_turn(
            members.peer_id, replica.state.validation, self.history.others_losses, validator.dataset
        )
        self.state_server = StateServer(replica, members, home.path)
        self.averager.account.is_serving_state = lambda: bool(self.state_server.remote_streams)
        self.replacer = StateReplacer(validator, home, events.write, self.checkpoints, self.averager.suspend)
        self.sync = StateSync(members, self.replacer, home, events, lambda: self.averager.has_strayed)
        self.offline_alarm = OfflineModelAlarm(members, replica, events.write)
        self.absence = AbsenceMonitor(members, replica, config.peers)
        self.ending = Ending(
            members,
            replica,
            FinalCheck(validator, self.checkpoints, home),
            self.averager,
            self.state_server,
            self.sync,
            self.offline_alarm,
        )


def _block_advice(home: Home, run: Run) -> str:
    """Return the sentence that explains how to block peers, with {} in place of their ids."""
    if is_organizer(home, run):
        return f"To exclude them, run: peer run block {{}}{home.option}"
    return "The organizer can exclude them with: peer run block {}" if run.organizer else ""

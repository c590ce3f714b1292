"""Get the report on a run from its peers, and from the home for what they do not say."""

from dataclasses import replace

from peer.membership.member_list import MemberList
from peer.monitoring.run_report import THIS_HOME, Evidence, RunReport, build_report, gather_evidence
from peer.monitoring.status import read_status
from peer.net.base import Network
from peer.net.records.summary import StateSummary
from peer.node.report import PeerReport
from peer.organizing.session import Session
from peer.progress.stage import Stage
from peer.replica.checkpoints import checkpoint_list
from peer.replica.checkpoints.history import read_history
from peer.run.amendment import Amendment
from peer.system import runtime


def report_on_run(session: Session) -> tuple[RunReport, Amendment]:
    """Return the report, and the latest amendment."""
    store = session.open_store()

    async def ask(network: Network) -> Evidence:
        return await gather_evidence(MemberList(network, session.run, store, is_client=True))

    evidence = session.connect(ask) if session.addresses else Evidence(runtime.time())
    evidence = _with_home(evidence, session, store.current)
    return build_report(session.run, store.current, evidence), store.current


def _with_home(evidence: Evidence, session: Session, amendment: Amendment) -> Evidence:
    """Add the home's latest checkpoint, and its history if no peer has sent one."""
    home = session.home
    saved = checkpoint_list.newest(home.path)
    if saved is None or saved.run_id != session.run.run_id:
        return evidence
    if not any(each.history.checkpoints for each in evidence.reports.values()):
        report = PeerReport(read_history(home, saved.run_id, amendment.access))
        evidence = replace(evidence, reports={**evidence.reports, THIS_HOME: report})
    if saved.generation != amendment.generation:
        return evidence
    stage = Stage.FINAL if home.events.exists() and read_status(home).is_one_model else Stage.TRAINING
    model = StateSummary(saved.round, saved.generation, tokens=saved.tokens, stage=stage)
    return replace(evidence, models={**evidence.models, THIS_HOME: model})

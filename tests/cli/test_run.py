"""`peer run` creates and amends runs, tested here without a swarm."""

import errno
import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import click
import pytest
import torch
from click.testing import CliRunner

from peer.cli.export import command as export_command
from peer.cli.help import link_argument
from peer.cli.run import command
from peer.errors import ConfigError
from peer.events import StateDecision
from peer.lm.definition import Definition
from peer.lm.manifest import Manifest
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.records.member import Member
from peer.organizing.session import Session
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import resolve_peer_id
from peer.system import files
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.installation import installer_command
from tests.support.memory_swarm import CORPUS
from tests.support.messages import collect_messages
from tests.support.process_swarm import DEADLINE_S, run_peer

NODE = "/ip4/203.0.113.5/tcp/7700/p2p/12D3KooWP9TBWwJ4zU7iGMT7ZwaFK8MoTgYqcCLtKdFumW6AfJ2Z"
BEN, CAT = (Identity(bytes([number]) * 32).peer_id for number in (2, 3))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def run(*arguments: str) -> str:
    done = CliRunner().invoke(command, [*arguments, "--home", "home"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def show(*arguments: str) -> str:
    """Return the report on a run whose peers are all offline, which needs attention."""
    done = CliRunner().invoke(command, ["show", *arguments, "--home", "home"], catch_exceptions=False)
    assert done.exit_code == 3, done.output
    return done.output


def stored(file: str = "a.toml") -> AmendmentStore:
    manifest = Manifest.load(Path(file))
    return AmendmentStore(manifest, Home("home").amendment(manifest.run_id))


def allowed(file: str = "a.toml") -> list[bool]:
    """Return whether the organizer's peer, BEN and CAT may participate."""
    peers = (Identity.load(Path("home")).peer_id, BEN, CAT)
    return [stored(file).check(peer_id) is None for peer_id in peers]


def test_a_new_run_has_its_organizers_key_and_a_join_link() -> None:
    data = "hf:a/b@" + "c" * 40
    output = run("new", "a.toml", "--tokens", "1B", "--name", "ours", "--data", data, "--bootstrap", NODE)
    manifest = Manifest.load(Path("a.toml"))
    assert (manifest.name, manifest.data.corpus[0]) == ("ours", data)
    assert manifest.organizer == Identity.load(Path("home"), "organizer.key").public_key.hex()
    link = re.search(r"peer join (peerloom:\w+)", output)
    assert link and JoinLink.parse(link[1]) == JoinLink(manifest.run_id, manifest.organizer, (NODE,), manifest.secret)
    assert f"peer join --run a.toml --bootstrap {NODE} --home home" in output


def test_time_is_added_and_a_version_is_announced_from_a_home_that_has_never_trained() -> None:
    Path("t.toml").write_text('model = "gpt-nano"\nrounds = 2000\nround_seconds = 60\n')
    run("new", "a.toml", "--run", "t.toml")
    for total in (2060, 2120):
        run("amend", "--duration", "1h", "--run", "a.toml")
        assert stored().current.last_round(2000) == total
    assert installer_command(release="77.1.0") in run("upgrade", "77.1.0", "--run", "a.toml")
    assert stored().current.needs_other_release
    with pytest.raises(ConfigError, match="not a version"):
        run("upgrade", "latest", "--run", "a.toml")
    run("upgrade", "--run", "a.toml")
    assert not stored().current.needs_other_release and stored().current.rounds == 2120


def invite(*arguments: str, file: str = "a.toml") -> dict[str, str]:
    """Invite members, and return the peer id in each printed link."""
    done = CliRunner().invoke(command, ["invite", *arguments, "--run", file, "--home", "home"], catch_exceptions=False)
    rows = (line.split("\t") for line in done.stdout.splitlines())
    identities = {name: JoinLink.parse(text).identity for name, text in rows}
    return {name: identity.peer_id for name, identity in identities.items() if identity}


@pytest.fixture
def offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Configure a bootstrap node, which links need, but contact nobody."""
    Home("home").create()
    Home("home").config.write_text(f'bootstrap = ["{NODE}"]')
    monkeypatch.setattr("peer.organizing.session.known_bootstraps", lambda home, given: [])


@pytest.mark.usefixtures("offline")
def test_fifty_members_get_one_identity_each_until_it_is_revoked() -> None:
    run("new", "a.toml", "--model", "gpt-nano", "--invitation-only")
    names = [f"Zoë O'Neil {number}" for number in range(50)]
    Path("names.txt").write_text("\ufeff" + "\r\n\n".join(names), encoding="utf-8")
    ids = invite("--from", "names.txt")
    assert list(ids) == names and len(set(ids.values())) == 50
    assert allowed() == [True, False, False] and all(stored().check(each) is None for each in ids.values())
    first = names[0]
    assert invite(first) == {first: ids[first]}
    listed = json.loads(show("--json", "--run", "a.toml"))["members"]
    assert {each["name"]: each["peer_id"] for each in listed if each["status"] == "unknown"}.items() >= ids.items()
    for _ in range(2):
        run("block", first, "--run", "a.toml")
    renewed = invite(first)[first]
    assert [stored().check(each) is None for each in (ids[first], renewed, ids[names[1]])] == [False, True, True]
    for action in ("block", "unblock"):
        run(action, first, "--run", "a.toml")
        assert [stored().check(each) is None for each in (ids[first], renewed)] == [False, action == "unblock"]


@pytest.mark.usefixtures("offline")
def test_a_run_becomes_invitation_only_later_and_opens_again() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    member = invite("Ada")["Ada"]
    assert allowed() == [True, True, True]
    run("amend", "--invitation-only", "--run", "a.toml")
    assert allowed() == [True, False, False] and stored().check(member) is None
    run("amend", "--no-invitation-only", "--run", "a.toml")
    assert allowed() == [True, True, True]


def test_a_blocked_peer_is_refused_until_it_is_unblocked() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    assert run("block", BEN, "--run", "a.toml").endswith("with: peer join --run a.toml --home home\n")
    assert allowed() == [True, False, True]
    run("unblock", BEN, "--run", "a.toml")
    assert allowed() == [True, True, True]


def test_a_member_that_has_left_can_be_blocked_by_the_name_in_the_log(folder: Path) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    EventLog(Home(folder / "home").events).write(StateDecision(3, BEN, True, "more-work", ""))
    run("block", BEN[:8], "--run", "a.toml")
    assert allowed() == [True, False, True]


def test_a_lost_access_list_is_only_replaced_on_request(folder: Path) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    run("block", BEN, "--run", "a.toml")
    for path in (folder / "home").glob("amendment-*"):
        path.unlink()
    with pytest.raises(ConfigError, match=r"--bootstrap.*--start-over"):
        run("block", CAT, "--run", "a.toml")
    run("block", CAT, "--run", "a.toml", "--start-over")
    assert allowed() == [True, True, False]


@pytest.mark.usefixtures("offline")
def test_every_run_of_an_organizer_has_its_own_secret_and_invitations() -> None:
    for file in ("a.toml", "b.toml"):
        run("new", file, "--model", "gpt-nano", "--name", file[0], "--invitation-only")
    member = invite("Ada")["Ada"]
    assert invite("Ada", file="b.toml")["Ada"] != member
    assert [stored(file).check(member) is None for file in ("a.toml", "b.toml")] == [True, False]
    assert Manifest.load(Path("a.toml")).secret != Manifest.load(Path("b.toml")).secret


def test_the_organizers_own_peer_cannot_be_blocked() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    with pytest.raises(ConfigError, match="local peer"):
        run("block", Identity.load(Path("home")).peer_id, "--run", "a.toml")


def test_a_connected_peer_can_be_named_by_the_first_8_characters_of_its_id() -> None:
    assert resolve_peer_id(BEN[:8], [CAT, BEN], {}) == BEN
    assert resolve_peer_id(CAT, [BEN], {}) == resolve_peer_id("Cat", [BEN], {CAT: "Cat"}) == CAT
    for unclear, known in ((BEN[:7], [BEN]), (BEN[:8], [CAT]), ("a" * 8, ["a" * 31 + "b", "a" * 32])):
        with pytest.raises(ConfigError, match="peer run show"):
            resolve_peer_id(unclear, known, {})


def test_a_run_from_a_manifest_keeps_its_settings(folder: Path) -> None:
    (folder / "draft.toml").write_text('model = "gpt-nano"\nrounds = 7\n')
    run("new", "a.toml", "--run", "draft.toml")
    assert Manifest.load(folder / "a.toml").rounds == 7


@pytest.mark.slow
def test_simultaneous_changes_of_the_access_list_are_all_kept() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    code = "from peer.cli.main import main; main()"
    commands = [
        subprocess.Popen([sys.executable, "-c", code, "run", "block", peer_id, "--run", "a.toml", "--home", "home"])
        for peer_id in (BEN, CAT)
    ]
    assert [command.wait(DEADLINE_S) for command in commands] == [0, 0]
    assert stored().current.access.blocked == {BEN, CAT}


def test_access_list_is_unchanged_if_it_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    run("new", "a.toml", "--model", "gpt-nano")

    def full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(files, "write_atomically", full)
        with pytest.raises(ConfigError, match=r"No space left on device"):
            run("block", BEN, "--run", "a.toml")
    assert allowed() == [True, True, True]


def test_file_error_leaves_no_home_behind(folder: Path) -> None:
    with pytest.raises(ConfigError, match=r"none/a.toml.*No such file"):
        run("new", "none/a.toml", "--model", "gpt-nano")
    with pytest.raises(ConfigError, match=r"cannot read 'none.toml'"):
        run("new", "a.toml", "--run", "none.toml")
    assert not list(folder.iterdir())


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["new", "a.toml"], "a.toml.*exists"),
        (["invite", "Ada", "--run", "a.toml"], "a link needs an address"),
        (["invite", "Ada", "Ada", "--run", "a.toml"], "listed twice"),
        (["invite", "<b>", "--run", "a.toml"], "cannot be a member's name"),
        (["block", "ben", "--run", "a.toml"], "'ben'.*peer id"),
        (["amend", "--run", "a.toml"], "specify --data, --lr"),
        (
            ["amend", "--rounds", "20", "--finish-in", "2", "--run", "a.toml"],
            "one of --rounds, --tokens, --duration and --finish-in",
        ),
        (["amend", "--lr", "nan", "--run", "a.toml"], "expected a number from"),
        (["amend", "--rounds", "1", "--run", "a.toml"], "too few for warm-up"),
        (["amend", "--finish-in", "2", "--run", "a.toml"], "the current round is unknown"),
        (["rollback", "best", "--run", "a.toml"], "there is no checkpoint"),
        (["start", "--run", "a.toml"], "peer run appoint HOST --run a.toml"),
        (["invite", "Ada"], "no run.*--run"),
        (["block", BEN, "--run", "plain.toml"], "no organizer.*peer run new"),
        (["block", BEN, "--run", "foreign.toml"], "organizer.*--home"),
    ],
)
def test_invalid_arguments_are_refused_with_advice(folder: Path, arguments: list[str], sentence: str) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    (folder / "plain.toml").write_text('model = "gpt-nano"\n')
    (folder / "foreign.toml").write_text(Manifest.preset("gpt-nano").sign(Identity.generate()).to_toml())
    with pytest.raises(ConfigError, match=sentence):
        run(*arguments)


@pytest.mark.parametrize(("asking", "argument"), [(command, "show"), (export_command, "out")], ids=["show", "export"])
def test_a_command_that_asks_the_swarm_listens_only_where_its_home_does(asking: click.Command, argument: str) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    shutil.copy("a.toml", Home("home").manifest)
    Home("home").config.write_text(f'listen = "127.0.0.1"\nbootstrap = ["{NODE.replace("203.0.113.5", "127.0.0.1")}"]')
    with patch.object(GrpcTransport, "_start_server", side_effect=ConfigError("bound")) as start:
        CliRunner().invoke(asking, [argument, "--home", "home"])
    assert {call.args[1] for call in start.call_args_list} == {"127.0.0.1"}


def test_modified_manifest_fails_signature_verification(folder: Path) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    signed = (folder / "a.toml").read_text()
    (folder / "a.toml").write_text(signed.replace("\nrounds = ", "\nrounds = 1"))
    with pytest.raises(ConfigError, match=r"a.toml.*signature"):
        run("show", "--run", "a.toml")
    own = "".join(line for line in signed.splitlines(True) if not line.startswith(("organizer", "signature")))
    (folder / "draft.toml").write_text(own)
    run("new", "b.toml", "--run", "draft.toml")
    assert Manifest.load(folder / "b.toml").run_id == Manifest.parse(signed).run_id


def test_home_with_a_run_cannot_create_another(folder: Path) -> None:
    (folder / "home").mkdir()
    (folder / "home" / "run.toml").write_text('model = "gpt-nano"\n')
    with pytest.raises(ConfigError, match=r"belongs to run"):
        run("new", "a.toml", "--model", "gpt-nano")


def test_no_manifest_is_written_for_missing_data() -> None:
    with pytest.raises(ConfigError, match=r"missing\.txt.*not exist"):
        run("new", "a.toml", "--model", "gpt-nano", "--data", "missing.txt", "--data", "moby-dick")
    assert not Path("a.toml").exists()


def save_checkpoint(round: int, home: str = "home", run_id: str = "") -> Path:
    state = State({"w": torch.full((2,), float(round))}, {"w": torch.zeros(2)}, {}, round=round)
    return checkpoint.save(Path(home), state, run_id or Manifest.load(Path("a.toml")).run_id).path


def test_an_organizer_sets_and_amends_the_speed_limit() -> None:
    run("new", "a.toml", "--model", "gpt-nano", "--max-speed", "500K")
    manifest = Manifest.load(Path("a.toml"))
    assert manifest.max_speed(stored().current) == 500_000
    run("amend", "--max-speed", "2M", "--run", "a.toml")
    run("amend", "--rounds", "30", "--run", "a.toml")
    with pytest.raises(ConfigError, match="--max-speed"):
        run("amend", "--max-speed", "0", "--run", "a.toml")
    assert manifest.max_speed(stored().current) == 2_000_000


def test_amendments_accumulate_and_an_extension_cancels_an_early_finish() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    save_checkpoint(4)
    for arguments in (["amend", "--finish-in", "3"], ["block", BEN], ["amend", "--lr", "0.5"]):
        assert run(*arguments, "--run", "a.toml").endswith("peer join --run a.toml --home home\n")
    assert "ends at round 7, peak learning rate 0.5" in show("--run", "a.toml")
    for arguments in (["--rounds", "4"], ["--finish-in", "7"]):
        with pytest.raises(ConfigError, match="at round 4"):
            run("amend", *arguments, "--run", "a.toml")
    assert "canceled" in run("amend", "--rounds", "30", "--run", "a.toml")
    amendment = stored().current
    assert (amendment.last_round(10), amendment.lr, amendment.access.blocked) == (30, 0.5, frozenset({BEN}))


@pytest.mark.parametrize("arguments", [("amend",), ("rollback", "latest", "--run", "a.toml")])
def test_a_learning_rate_far_above_the_original_one_causes_a_warning(arguments: tuple[str, ...]) -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    manifest = Manifest.load(Path("a.toml"))
    manifest.store(Home("home"))
    save_checkpoint(4)
    messages = collect_messages()
    for factor, is_high in ((0.01, False), (2, False), (5, True), (500, True), (1, False)):
        messages.clear()
        run(*arguments, "--lr", str(factor * manifest.inner.lr))
        assert any("may diverge" in each for each in messages) == is_high


def test_a_rollback_keeps_its_checkpoint_and_later_changes_start_from_its_round() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    early, _ = save_checkpoint(3), save_checkpoint(6)
    run("amend", "--finish-in", "2", "--run", "a.toml")
    run("rollback", "latest", "--run", "a.toml")
    first = stored().current
    assert "peer join" in run("rollback", "3", "--lr", "0.5", "--run", "a.toml")
    second = stored().current
    assert first.decay and not second.decay and second.lr == 0.5
    assert first.rollback and second.rollback and first.rollback.generation < second.rollback.generation
    shutil.rmtree(early)
    kept = checkpoint_list.select(Path("home"), str(Home("home").rollback))
    assert (second.rollback.round, second.rollback.sha256) == (3, kept.sha256)
    run("amend", "--finish-in", "2", "--run", "a.toml")
    assert (stored().current.last_round(10), stored().current.rollback) == (5, second.rollback)


def test_refused_rollback_keeps_the_previous_rollback() -> None:
    run("new", "a.toml", "--model", "gpt-nano")
    run("rollback", str(save_checkpoint(2)), "--run", "a.toml")
    before, damaged = stored().current, save_checkpoint(3) / checkpoint_list.WEIGHTS
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"x")
    for path in (damaged.parent, save_checkpoint(4, "other", "f" * 32), save_checkpoint(11, "late")):
        with pytest.raises(ConfigError, match=r"checksum|belongs to run|ends at round 10"):
            run("rollback", str(path), "--run", "a.toml")
    assert stored().current == before and checkpoint_list.describe(Home("home").rollback)["round"] == 2


def test_a_token_budget_is_raised_or_replaced_by_rounds() -> None:
    run("new", "a.toml", "--model", "gpt-nano", "--tokens", "1M")
    run("amend", "--run", "a.toml", "--tokens", "3M")
    assert stored().current.budget(10**6) == 3 * 10**6
    run("amend", "--run", "a.toml", "--rounds", "30")
    assert (stored().current.budget(10**6), stored().current.rounds) == (None, 30)


def test_commands_that_need_no_model_load_neither_torch_nor_the_network() -> None:
    run("new", "a.toml", "--tokens", "1B", "--data", "moby-dick")
    Manifest.load(Path("a.toml")).store(Home("home"))
    commands = [["run", "amend", "--lr", "0.001"], ["run", "block", BEN], ["run", "show"], ["status", "--checkpoints"]]
    code = f"""
import sys
from peer.cli.main import group
for words in {commands}:
    group.main([*words, "--home", "home"], standalone_mode=False)
try:
    group.main(["run", "forecast", "2xvoodoo@1Mbit"], standalone_mode=False)
except Exception as error:
    print(error)
print(sorted({{"torch", "transformers", "grpc"}} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True)
    assert done.stdout.endswith("[]\n") and "unknown GPU" in done.stdout, done.stdout + done.stderr
    assert stored().current.lr == 0.001 and allowed() == [True, False, True]


def test_the_stored_definition_has_the_id_and_the_schedule_of_the_manifest() -> None:
    run("new", "a.toml", "--tokens", "1B", "--data", "moby-dick")
    (manifest := Manifest.load(Path("a.toml"))).store(Home("home"))
    definition = Definition.load_definition(Home("home"))
    assert definition is not None and definition.link() == manifest.link()
    for tokens in (10**4, 10**6, 10**8, 9 * 10**8):
        assert definition.lr_factor(Amendment(), 1, tokens) == manifest.lr_factor(Amendment(), 1, tokens)


def test_the_organizer_is_not_counted_as_invited_and_is_told_where_links_work() -> None:
    run("new", "a.toml", "--data", "moby-dick", "--invitation-only")
    assert "invited" not in stored().current.describe(10)
    with patch.object(Session, "ask_own_peer") as own_peer:
        own_peer.return_value = [Member("run", BEN, (), 0, 0, 0.0)]
        output = run("invite", "Ada", "Bo", "--run", "a.toml", "--bootstrap", NODE.replace("203.0.113", "192.168.1"))
    assert "2 invited" in output and "works only on the network of 192.168.1.5" in output


def test_a_link_can_be_piped_in() -> None:
    @click.command()
    @link_argument  # type: ignore[untyped-decorator]
    def show_link(link: str) -> None:
        click.echo(JoinLink.parse(link).run_id)

    assert CliRunner().invoke(show_link, ["-"], input=f"{JoinLink('ab' * 16)}\n").output == "ab" * 16 + "\n"


@pytest.mark.realtime
def test_amending_a_finished_run_warns_of_nothing_and_prints_the_command_that_continues_it() -> None:
    run_peer("join", "--model", "gpt-nano", "--data", CORPUS, "--tokens", "20000", "--home", "home", "--no-lan")
    amended = run_peer("run", "amend", "--tokens", "30000", "--home", "home")
    assert amended.stderr == ""
    run_peer(*shlex.split(amended.stdout.rpartition(": peer ")[2]))
    saved = checkpoint_list.newest(Path("home"))
    assert saved and saved.tokens >= 30000

"""A migration happens once, loses nothing if it is interrupted, and never touches what a later release has written."""

import itertools
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import peer
from peer.cli.main import group
from peer.membership.quorum import Presence, Quorum
from peer.progress.stage import Stage
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.system import formats
from peer.system.home import Home
from tests.compatibility.homes import programs
from tests.compatibility.homes.contents import read_home
from tests.compatibility.homes.releases import read_files, unpack
from tests.support.small_disk import SmallDisk

ORGANIZER, SERVER = Path("script/rolled-back/organizer"), Path("script/finished/server")
VERSIONED = {
    ORGANIZER: ["format.json", "checkpoints/*/state.json", "rollback/state.json", "amendment-*"],
    SERVER: ["shapes"],
    Path("bootstrap"): ["archived-records"],
}


@pytest.fixture(autouse=True)
def homes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    unpack("0.8.0", tmp_path)


def migrate(home: Path) -> dict[str, bytes]:
    """Lock a home, and return its files."""
    with Home(home).lock():
        return {name: data for name, data in read_files(home).items() if name != "lock"}


def rewrite(path: Path, **changes: Any) -> None:
    """Change the keys of a versioned file, and keep its checksum valid."""
    content = json.loads(path.read_bytes()) | changes
    if content.pop("check", None):
        content["check"] = formats.checksum(content)
    path.write_text(json.dumps(content))


@pytest.mark.parametrize("home", VERSIONED)
def test_the_versioned_files_are_rewritten_once_and_no_others(home: Path) -> None:
    before = read_files(home)
    after = migrate(home)
    changed = {home / name for name in after if after[name] != before.get(name)}
    patterns = itertools.chain(*VERSIONED.values())
    assert changed == {path for pattern in patterns for path in home.glob(pattern)} and before.keys() < after.keys()
    assert all(isinstance(json.loads(path.read_bytes())["format"], int) for path in changed)
    written = {path: path.stat().st_ino for path in changed}
    assert migrate(home) == after
    assert {path: path.stat().st_ino for path in changed} == written


class Killed(BaseException):
    """Ends a migration without any cleanup."""


def test_a_migration_that_is_killed_at_any_file_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    contents = read_home(ORGANIZER)
    migrated = migrate(shutil.copytree(ORGANIZER, Path("whole")))
    for survived in itertools.count():
        home = shutil.copytree(ORGANIZER, Path(f"killed-{survived}"))
        calls = itertools.count()

        def kill(descriptor: int, calls: Any = calls, survived: int = survived) -> None:
            if next(calls) == survived:
                os.ftruncate(descriptor, 10)
                raise Killed

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", kill)
            try:
                migrate(home)
                break
            except Killed:
                pass
        assert read_home(home) == contents
        assert migrate(home) == migrated
    assert survived >= 4


def test_a_home_on_a_full_disk_is_read_and_is_migrated_later(small_disk: SmallDisk) -> None:
    home = shutil.copytree(ORGANIZER, small_disk.path / "home")
    (home / "lock").write_bytes(b" ")
    before = read_files(ORGANIZER)
    small_disk.fill()
    assert migrate(home) == before
    assert read_home(home) == read_home(ORGANIZER)
    small_disk.free()
    assert migrate(home) == migrate(ORGANIZER)


@pytest.mark.parametrize(("home", "pattern"), [(home, each) for home, several in VERSIONED.items() for each in several])
def test_a_home_with_a_newer_file_is_refused_and_not_touched(home: Path, pattern: str) -> None:
    name = next(iter(Path(shutil.copytree(home, "new")).glob(pattern)), Path("new", pattern)).relative_to("new")
    migrate(Path("new"))
    rewrite(Path("new") / name, format=99)
    shutil.copy(Path("new") / name, home / name)
    before = read_files(home)
    with pytest.raises(formats.NewerFormat, match="install a newer version"):
        migrate(home)
    assert read_files(home) == before


@pytest.mark.parametrize(
    "command",
    ["join", "status", "pause", "export out", "run invite dan", "run rollback latest", "bootstrap", "auxiliary"],
)
def test_no_command_uses_the_home_of_a_later_release(command: str) -> None:
    home = Path("daemon/training/organizer")
    (home / "format.json").write_text('{"format": 99}')
    before = read_files(home)
    result = CliRunner().invoke(group, [*command.split(), "--home", str(home)])
    assert isinstance(result.exception, formats.NewerFormat), result.output
    assert read_files(home) == before


def test_no_script_uses_the_home_of_a_later_release() -> None:
    (ORGANIZER / "format.json").write_text('{"format": 99}')
    before = read_files(ORGANIZER)
    with pytest.raises(formats.NewerFormat):
        peer.Swarm(programs.script_run(), ORGANIZER).open()
    with pytest.raises(formats.NewerFormat):
        peer.create_run(programs.script_run(), ORGANIZER)
    assert read_files(ORGANIZER) == before


def test_a_running_peer_does_not_overwrite_the_amendment_of_a_later_release() -> None:
    home = Home(ORGANIZER)
    run = Run.load(home.manifest)
    store = AmendmentStore(run, file := home.amendment(run.run_id))
    file.write_text('{"format": 99}')
    with pytest.raises(formats.NewerFormat):
        store.save()
    assert file.read_text() == '{"format": 99}'


def test_a_checkpoint_that_is_too_old_to_migrate_is_neither_skipped_as_damaged_nor_changed() -> None:
    entry = checkpoint_list.select(ORGANIZER, "latest")
    rewrite(entry.path / "state.json", format=4)
    before = read_files(entry.path)
    migrate(ORGANIZER)
    with pytest.raises(formats.RetiredFormat):
        checkpoint.load(ORGANIZER, entry.run_id)
    assert read_files(entry.path) == before


def test_the_successes_that_a_peer_of_0_8_has_missed_become_votes() -> None:
    entry = checkpoint_list.select(Path("daemon/finished/organizer"), "latest")
    voters = Quorum.from_state_dict(checkpoint.read(entry.path, entry.run_id).state.extra["peer.quorum"]).known
    files = json.loads((entry.path / "state.json").read_text())["files"]
    extra = dict(files["optimizer.safetensors"]["parts"]["extra"]["dict"])
    name, stored = dict(extra["peer.quorum"]["dict"])["known"]["dict"][0]
    succeeded = stored["list"][0] + "900101"  # field 18, true
    extra["peer.final_model"]["dict"].append(["unseen", succeeded])
    rewrite(entry.path / "state.json", files=files)
    state = checkpoint.read(entry.path, entry.run_id).state
    unseen = Quorum.from_state_dict(state.extra["peer.quorum"]).known["unseen"]
    assert (unseen.summary, unseen.presence) == (replace(voters[name].summary, stage=Stage.FINAL), Presence.WITHDRAWN)

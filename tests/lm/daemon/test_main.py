"""Daemon startup: the stored run, the join link, and the open file limit."""

import json
import resource
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.daemon.startup import _check_link
from peer.lm.manifest import Manifest
from peer.lm.models import tokenizer
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.system.files import MAX_OPEN_FILES, raise_file_limit
from peer.system.home import Home

NANO = Manifest.preset("gpt-nano")


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """The config file of a model with one layer."""
    path = tmp_path / "model" / "config.json"
    path.parent.mkdir()
    path.write_text(json.dumps(NANO.config | {"n_layer": 1}))
    return path


def test_stored_run_needs_neither_its_config_file_nor_its_original_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    run, home = Manifest.preset(str(config)), Home("mine")
    home.create()
    run.store(home)
    config.unlink()
    run.store(home)
    assert Manifest.load(home.manifest).run_id == run.run_id
    moved = (tmp_path / "mine").rename(tmp_path / "yours")
    assert Manifest.load(moved / "run.toml").run_id == run.run_id


def test_a_home_keeps_the_tokenizer_of_its_run(tmp_path: Path, config: Path) -> None:
    tokenizer.load_tokenizer("bytes").save(config.parent)
    run = Manifest.preset(str(config))
    run_id = run.run_id
    home = Home(tmp_path / "home")
    home.create()
    run.store(home)
    shutil.rmtree(config.parent)
    assert Manifest.load(home.manifest).run_id == run_id
    (home.path / tokenizer.FILE).unlink()
    with pytest.raises(ConfigError, match=r"no tokenizer at '.*/tokenizer\.json'"):
        print(Manifest.load(home.manifest).run_id)


def test_a_join_link_that_names_another_organizer_is_refused(tmp_path: Path) -> None:
    run = NANO.sign(Identity.generate())
    link = JoinLink(run.run_id, run.organizer)
    _check_link(link, run, Home(tmp_path))
    with pytest.raises(ConfigError, match=r"not match.*organizer"):
        _check_link(replace(link, organizer=Identity.generate().public_key.hex()), run, Home(tmp_path))


def test_open_file_limit_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
        raise_file_limit()
        allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        assert allowed == (MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

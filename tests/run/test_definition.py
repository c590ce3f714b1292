"""A home keeps its run if a release changes the fields or the defaults of a definition, but not if its user does."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer import ExchangeConfig, Run, create_run
from peer.errors import ConfigError
from peer.system.home import Home
from peer.system.migrations import RELEASED_DEFAULTS

RUN = Run("mine", rounds=10, inner_steps=2, task={"lr": 0.1})


def stored_with(folder: Path, **exchange: Any) -> tuple[Run, Home]:
    """Return the run and the home that a release would have stored whose [exchange] section differs. None omits."""
    table = json.loads(RUN.canonical())
    table["exchange"] = {key: value for key, value in (table["exchange"] | exchange).items() if value is not None}
    table["outer"]["orthogonalize"] = False
    run = create_run(Run.of(table), folder)
    run.store(Home(folder))
    return run, Home(folder)


def test_a_retired_setting_stays_in_the_signed_definition(tmp_path: Path) -> None:
    run, home = stored_with(tmp_path)
    assert json.loads(run.canonical())["outer"]["orthogonalize"] is False
    assert run.definition_id != RUN.run_id
    for copy in (Run.load(home.manifest), Run.load_definition(home), create_run(RUN, tmp_path)):
        assert copy == run and copy.run_id == run.run_id and copy.signature_valid


def test_a_home_from_before_a_field_existed_keeps_its_run(tmp_path: Path) -> None:
    run, _ = stored_with(tmp_path, max_lag=None)
    assert create_run(RUN, tmp_path).run_id == run.run_id


def test_a_home_keeps_its_run_and_its_value_if_a_default_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, _ = stored_with(tmp_path, per_round=7)
    with pytest.raises(ConfigError, match=r"exchange\.per_round was 7"):  # Its user has removed the setting.
        create_run(RUN, tmp_path)
    monkeypatch.setitem(RELEASED_DEFAULTS, "exchange.per_round", (7,))
    resumed = create_run(RUN, tmp_path)
    assert (resumed.run_id, resumed.exchange.per_round) == (run.run_id, 7)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"rounds": 11}, "rounds"),
        ({"tokens": 100}, "tokens"),
        ({"task": {}}, "task.lr"),
        ({"exchange": ExchangeConfig(per_round=3)}, "exchange.per_round"),
        ({"exchange": ExchangeConfig(max_lag=9)}, "exchange.max_lag"),
    ],
)
def test_a_changed_script_is_refused_with_that_change_alone(tmp_path: Path, changes: dict[str, Any], key: str) -> None:
    stored_with(tmp_path, max_lag=None)
    with pytest.raises(ConfigError, match=rf"\): {key} was [^;]*$"):
        create_run(replace(RUN, **changes), tmp_path)

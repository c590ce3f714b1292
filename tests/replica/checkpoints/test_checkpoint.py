"""`peer.replica.checkpoints.checkpoint`: states are restored bitwise, despite kills, full disks and corrupted files."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from peer.errors import ConfigError
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpoint import Label, LoadedCheckpoint, SavedCheckpoint
from peer.replica.state import SCALARS, State
from peer.system import formats
from tests.support.small_disk import SmallDisk, flip_bit, limit_file_size

RUN = "9f3a"


def a_state(seed: int = 0, round: int = 0, step: int = 0) -> State:
    """Create a state that covers the edge cases: mixed shapes and dtypes, an empty slot, and names with dots."""
    draw = torch.Generator().manual_seed(seed)

    def tensors() -> dict[str, Tensor]:
        return {
            "wte.weight": torch.randn(5, 3, generator=draw),
            "h.0.bias": torch.randn(7, generator=draw),
            "a": torch.randn((), generator=draw),
            "none": torch.empty(0, 4),
        }

    inner = {
        "exp_avg": {name: tensor.bfloat16() for name, tensor in tensors().items()},
        "step": {"a": torch.tensor(3.0), "wte.weight": torch.tensor(4, dtype=torch.int64)},
        "quantized": {"a": torch.arange(256, dtype=torch.uint8), "mask": torch.tensor([True, False])},
        "unused": {},
    }
    extra = {"data": {"shard": seed, "places": [(1, 0.25), None], 7: "seven"}}
    state = State(tensors(), tensors(), inner, round, step, 5, 6, "ab12", extra=extra)
    return replace(state, validation=Validation(2.5, round, "set"), generation=seed)


def assert_equal(one: State, other: State) -> None:
    """Compare bitwise, including the order of names."""
    flat = []
    for state in (one, other):
        groups = {"weights": state.weights, "anchor": state.anchor}
        groups |= {f"inner {slot}": tensors for slot, tensors in state.inner.items()}
        flat.append([(group, name, tensor) for group, tensors in groups.items() for name, tensor in tensors.items()])
    assert [item[:2] for item in flat[0]] == [item[:2] for item in flat[1]]
    assert list(one.inner) == list(other.inner)
    for (*_, left), (*_, right) in zip(*flat, strict=True):
        assert left.dtype == right.dtype
        assert torch.equal(left, right)
    assert all(getattr(one, name) == getattr(other, name) for name in (*SCALARS, "validation", "extra"))


def load(home: Path) -> LoadedCheckpoint:
    found = checkpoint.load(home, RUN)
    assert found is not None
    return found


def names(home: Path) -> list[str]:
    return sorted(path.name for path in (home / "checkpoints").iterdir() if path.name != checkpoint_list.MANAGED)


def rewrite(saved: SavedCheckpoint, **changes: Any) -> None:
    """Modify fields of a state.json, keeping its `check` valid."""
    about = json.loads((saved.path / checkpoint_list.ABOUT).read_text()) | changes
    del about["check"]
    (saved.path / checkpoint_list.ABOUT).write_text(json.dumps(about | {"check": formats.checksum(about)}))


# ---------------------------------------------------------------- save and load


def test_a_checkpoint_restores_the_state_bit_for_bit(tmp_path: Path) -> None:
    state = a_state(1, 42, 1234)
    saved = checkpoint.save(tmp_path, state, RUN)
    found = load(tmp_path)
    assert_equal(found.state, state)
    assert found.path == saved.path == tmp_path / "checkpoints" / "round-00000042-step-00001234-save-00000001"
    assert saved.size_bytes == sum(path.stat().st_size for path in saved.path.glob("*.safetensors"))
    assert found.warnings == ()
    assert 0 <= found.age_s < 3600


@given(
    st.dictionaries(st.text(st.characters(exclude_categories=["Cs"]), min_size=1), st.integers(0, 3), max_size=4),
    st.tuples(*[st.integers(0, 2**40)] * 7),
)
def test_a_checkpoint_preserves_any_tensor_name_and_counter(shapes: dict[str, int], numbers: tuple[int, ...]) -> None:
    tensors = {name: torch.randn([2] * dimensions) for name, dimensions in shapes.items()}
    copies = {name: tensor.clone() for name, tensor in tensors.items()}
    state = State(tensors, copies, {}, numbers[0], numbers[1], extra={"": numbers})
    with tempfile.TemporaryDirectory() as home:
        checkpoint.save(Path(home), state, RUN)
        assert_equal(load(Path(home)).state, state)


def test_a_home_without_checkpoints_has_none(tmp_path: Path) -> None:
    assert checkpoint.load(tmp_path, RUN) is None
    assert checkpoint_list.newest(tmp_path) is None
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints" / "mine").mkdir()
    assert checkpoint.load(tmp_path, RUN) is None


def test_live_parameters_and_slices_can_be_saved(tmp_path: Path) -> None:
    state = a_state()
    state.weights["wte.weight"] = torch.nn.Parameter(torch.randn(3, 5)).t()
    checkpoint.save(tmp_path, state, RUN)
    assert_equal(load(tmp_path).state, state)


def test_a_loaded_state_can_be_modified_and_outlives_its_file(tmp_path: Path) -> None:
    saved = checkpoint.save(tmp_path, a_state(), RUN)
    found = load(tmp_path)
    for tensor in found.state.weights.values():
        tensor += 1
    found = load(tmp_path)
    shutil.rmtree(saved.path)
    assert_equal(found.state, a_state())


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_state_of_registered_objects_does_not_keep_a_file_mapped(tmp_path: Path) -> None:
    saved = checkpoint.save(tmp_path, replace(a_state(), extra={"scale": torch.ones(3)}), RUN)
    extra = load(tmp_path).state.extra
    assert str(saved.path) not in Path("/proc/self/maps").read_text()
    assert extra["scale"].tolist() == [1, 1, 1]


def test_only_the_requested_parts_are_loaded(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, a_state(round=3), RUN)
    found = checkpoint.load(tmp_path, RUN, ["weights"])
    assert found is not None
    assert_equal(found.state, replace(a_state(round=3), anchor={}, inner={}, extra={}))


def test_the_two_newest_stay_complete_and_the_last_one_written_is_the_newest(tmp_path: Path) -> None:
    # A round can be saved twice with a delta in between, and an earlier round after skipping a corrupted checkpoint.
    for seed, (round, step) in enumerate([(1, 10), (2, 20), (2, 20), (2, 23), (1, 12)]):
        checkpoint.save(tmp_path, a_state(seed, round, step), RUN)
        assert_equal(load(tmp_path).state, a_state(seed, round, step))
    assert [entry.path.name for entry in checkpoint_list.entries(tmp_path) if entry.optimizer_bytes] == [
        "round-00000001-step-00000012-save-00000005",
        "round-00000002-step-00000023-save-00000004",
    ]


def test_the_newest_checkpoint_is_described_without_its_tensors(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, a_state(), RUN)
    saved = checkpoint.save(tmp_path, a_state(1, 5, 6), RUN)
    entry = checkpoint_list.newest(tmp_path)
    assert entry is not None
    assert (entry.path, entry.run_id, entry.round, entry.step) == (saved.path, RUN, 5, 6)
    assert entry.size_bytes == saved.size_bytes
    os.truncate(saved.path / "weights.safetensors", 9)
    entry = checkpoint_list.newest(tmp_path)
    assert entry is not None
    assert entry.round == 0


def test_leftovers_of_an_interrupted_save_are_removed_by_the_next_one(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints"
    for name in (".new-round-00000001-step-00000001-save-00000001", ".old-x"):
        (folder / name).mkdir(parents=True)
        (folder / name / "weights.safetensors").write_bytes(b"half")
    (folder / "notes.txt").write_text("mine")
    checkpoint.save(tmp_path, a_state(), RUN)
    assert names(tmp_path) == ["notes.txt", "round-00000000-step-00000000-save-00000001"]


# ---------------------------------------------------------------- bad input


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a home with an earlier and a later checkpoint."""
    home = tmp_path_factory.mktemp("two")
    checkpoint.save(home, a_state(1, 1, 1), RUN)
    checkpoint.save(home, a_state(2, 2, 2), RUN)
    return home


@given(
    file=st.sampled_from(["state.json", "weights.safetensors", "optimizer.safetensors"]),
    position=st.floats(0, 1, exclude_max=True),
    bit=st.none() | st.integers(0, 7),
)
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_corrupt_checkpoint_is_skipped_or_loads_exactly(two: Path, file: str, position: float, bit: int | None) -> None:
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder) / "home"
        shutil.copytree(two, home)
        path = home / "checkpoints" / "round-00000002-step-00000002-save-00000002" / file
        data = bytearray(path.read_bytes())
        offset = int(position * len(data))
        if bit is None:
            del data[offset:]
        else:
            data[offset] ^= 1 << bit
        path.write_bytes(data)
        before = sorted(home.rglob("*"))
        found = load(home)
        if found.state.round == 2:  # whitespace in the JSON, or its final newline
            assert_equal(found.state, a_state(2, 2, 2))
            assert found.warnings == ()
        else:
            assert_equal(found.state, a_state(1, 1, 1))
            assert len(found.warnings) == 1
            assert str(path.parent) in found.warnings[0]
        assert sorted(home.rglob("*")) == before
        assert path.read_bytes() == data


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda path: os.truncate(path / "weights.safetensors", 8), "weights.safetensors has 8 bytes, not "),
        (lambda path: flip_bit(path / "weights.safetensors", -1), "checksum mismatch"),
        (lambda path: (path / "weights.safetensors").unlink(), "weights.safetensors: No such file or directory"),
        (lambda path: (path / "state.json").unlink(), "state.json: No such file or directory"),
        (lambda path: (path / "state.json").write_text("[1]"), "state.json is damaged"),
    ],
)
def test_unreadable_checkpoints_raise_an_actionable_error(
    tmp_path: Path, damage: Callable[[Path], None], words: str
) -> None:
    saved = checkpoint.save(tmp_path, a_state(), RUN)
    damage(saved.path)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigError) as caught:
        checkpoint.load(tmp_path, RUN)
    assert str(caught.value).startswith(f"none of the checkpoints in '{tmp_path / 'checkpoints'}' can be read: ")
    assert words in str(caught.value)
    assert "rename that folder" in str(caught.value)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_checkpoint_of_another_run_is_refused(two: Path) -> None:
    with pytest.raises(ConfigError, match=f"{two}.*9f3a.*77.*--home"):
        checkpoint.load(two, "77")


def test_a_checkpoint_of_a_newer_format_is_refused_even_when_an_older_one_could_be_read(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, a_state(), RUN)
    saved = checkpoint.save(tmp_path, a_state(), RUN)
    rewrite(saved, format=99)
    with pytest.raises(ConfigError, match=f"{saved.path}.*format 99.*newer version"):
        checkpoint.load(tmp_path, RUN)


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize("part", range(3))
def test_a_non_finite_state_is_not_written(tmp_path: Path, part: int, value: float) -> None:
    state = a_state()
    (state.weights, state.anchor, state.inner["exp_avg"])[part]["h.0.bias"][3] = value
    with pytest.raises(checkpoint.NonFiniteState):
        checkpoint.save(tmp_path, state, RUN)
    assert checkpoint.load(tmp_path, RUN) is None


# ---------------------------------------------------------------- retention and selection


def test_corrupted_foreign_renamed_and_restored_checkpoints_are_not_pruned(tmp_path: Path) -> None:
    def save(round: int) -> Path:
        return checkpoint.save(tmp_path, a_state(round=round), RUN, max_bytes=1).path

    os.truncate((damaged := save(1)) / checkpoint_list.WEIGHTS, 100)
    renamed = save(2).rename(damaged.with_name("mine"))
    shutil.copytree(restored := save(3), tmp_path / "backup")
    save(4)
    shutil.copytree(tmp_path / "backup", restored)
    foreign = damaged.with_name("round-00000000-step-00000000-save-00000099")
    shutil.copytree(checkpoint.save(tmp_path / "other", a_state(), "77").path, foreign)
    assert load(tmp_path).state.round == 4
    latest = save(5)
    assert names(tmp_path) == sorted(path.name for path in (damaged, renamed, restored, foreign, latest))
    assert_equal(checkpoint.read(restored, RUN).state, a_state(round=3))
    with pytest.raises(ConfigError, match="belongs to run 77"):
        checkpoint.read(foreign, RUN)


def test_a_thinned_checkpoint_yields_a_complete_state(tmp_path: Path) -> None:
    first, *_ = (checkpoint.save(tmp_path, a_state(seed), RUN).path for seed in range(3))
    weights, found = a_state().weights, checkpoint.read(first, RUN).state
    assert_equal(found, replace(a_state(), anchor=weights, inner={}, extra={}))
    assert found.anchor["a"].data_ptr() != found.weights["a"].data_ptr()


def test_checkpoints_are_selected_by_name_and_later_copies_are_not_resumed_from(tmp_path: Path) -> None:
    latest = checkpoint.save(tmp_path, a_state(round=5), RUN).path
    with pytest.raises(ConfigError, match=r"choose one of: latest, 5$"):  # its validation may be stale
        checkpoint_list.select(tmp_path, "best")
    best = checkpoint.save(tmp_path, a_state(round=3), RUN, Label("best", measured=True, time=7.0)).path
    replaced = checkpoint.save(tmp_path, a_state(round=9), RUN, Label("replaced")).path
    backup = shutil.copytree(best, tmp_path / "backup")
    expected = {"latest": latest, "best": best, "replaced": replaced, "3": best, best.name: best, str(backup): backup}
    assert {name: checkpoint_list.select(tmp_path, name).path for name in expected} == expected
    assert load(tmp_path).path == latest
    assert checkpoint_list.newest(tmp_path) == checkpoint_list.select(tmp_path, "latest")
    assert checkpoint.read(best, RUN).time == 7.0


# ---------------------------------------------------------------- kills and full disks


def save_in_children() -> None:
    """For each line "NUMBER HOME" fork a child that saves round NUMBER, and is killed at its NUMBER-th system call.

    Children share the torch that this process has loaded. System calls are those that Python reports to audit hooks.
    """
    for line in sys.stdin:
        digits, home = line.rstrip("\n").split(" ", 1)
        if (pid := os.fork()) == 0:
            calls = iter(range(int(digits)))

            def count(event: str, _: object, calls: Iterator[int] = calls) -> None:
                if event.startswith(("open", "os.", "shutil.")) and event != "os.kill" and next(calls, None) is None:
                    os.kill(os.getpid(), signal.SIGKILL)

            sys.addaudithook(count)
            checkpoint.save(Path(home), a_state(round=int(digits)), RUN, max_bytes=5000)
            os._exit(0)
        print("killed" if os.WIFSIGNALED(os.waitpid(pid, 0)[1]) else "saved", flush=True)


@pytest.mark.slow
def test_a_kill_at_any_instant_leaves_the_previous_checkpoint_or_the_new_one(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, a_state(), RUN)
    checkpoint.save(tmp_path, a_state(), RUN)
    last, seen = 0, set[tuple[str, bool]]()
    script = "from tests.replica.checkpoints.test_checkpoint import save_in_children; save_in_children()"
    command, root = [sys.executable, "-c", script], Path(__file__).parents[3]
    with subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin and process.stdout
        for number in itertools.count(1):
            print(number, tmp_path, file=process.stdin, flush=True)
            end = process.stdout.readline().strip()
            found = load(tmp_path)
            assert found.warnings == ()
            visible = [path for path in (tmp_path / "checkpoints").iterdir() if not path.name.startswith(".")]
            assert all(checkpoint.read(path, RUN) for path in visible)
            assert found.state.round in (last, number)
            assert_equal(found.state, a_state(round=found.state.round))
            last = found.state.round
            seen.add((end, last == number))
            if end != "killed":
                break
        process.stdin.close()
    # Kills before the rename, kills after it, and a save that had fewer system calls.
    assert seen == {("killed", False), ("killed", True), ("saved", True)}
    checkpoint.save(tmp_path, a_state(), RUN)
    assert names(tmp_path) == sorted(entry.path.name for entry in checkpoint_list.managed_entries(tmp_path, RUN))


def test_failed_write_leaves_only_the_previous_checkpoints(tmp_path: Path) -> None:
    state = State({"w": torch.ones(1)})
    saved = [checkpoint.save(tmp_path, state, RUN).path for _ in range(2)]
    largest = max(path.stat().st_size for path in saved[0].iterdir())
    for size_bytes in range(0, largest, 40):
        with limit_file_size(size_bytes), pytest.raises(OSError, match="File too large"):
            checkpoint.save(tmp_path, state, RUN)
        assert names(tmp_path) == [path.name for path in saved]
    assert_equal(load(tmp_path).state, state)


def save_large(home: Path, round: int) -> Path:
    """Save a state that leaves no disk space for its metadata."""
    return checkpoint.save(home, State({"w": torch.ones(50_000)}, round=round), RUN).path


def test_without_room_for_a_third_checkpoint_the_oldest_is_removed_first(small_disk: SmallDisk) -> None:
    home = small_disk.path
    for round in range(2):
        save_large(home, round)
    small_disk.fill()
    save_large(home, 2)
    assert load(home).state.round == 2
    assert len(names(home)) == 2


def test_the_best_and_the_last_replaced_weights_are_not_removed_to_make_room(small_disk: SmallDisk) -> None:
    state = State({"w": torch.ones(50_000)}, {}, {}, validation=Validation(2.0, 0, "set"))
    for label in (Label("best", measured=True), Label("replaced"), Label()):
        checkpoint.save(small_disk.path, state, RUN, label)
    small_disk.fill()
    with pytest.raises(OSError, match="No space left"):
        save_large(small_disk.path, 1)
    assert len(checkpoint_list.entries(small_disk.path)) == 3


def test_the_only_intact_checkpoint_is_not_removed_to_make_room(small_disk: SmallDisk) -> None:
    home = small_disk.path
    save_large(home, 0)
    flip_bit(save_large(home, 1) / checkpoint_list.WEIGHTS, -1)
    small_disk.fill()
    with pytest.raises(OSError, match="No space left"):
        save_large(home, 2)
    assert load(home).state.round == 0

"""A test split is never trained on, and every file of a folder or a glob is either used or named as left out."""

from pathlib import Path

import pytest

from peer.lm.data.source import Source, select_files


@pytest.mark.parametrize(
    ("used", "left_out"),
    [
        ("train.jsonl", "test.jsonl valid.jsonl dev.csv eval_set.jsonl holdout.jsonl testset.jsonl"),
        ("faq.csv", "faq_val.csv faq-TEST-2.csv.gz"),
        ("data/train-00000-of-00001.parquet", "data/test-00000-of-00001.parquet README.md"),
        ("train/a.txt", "test/a.txt validation/b.txt"),
        ("train_test_split/train.jsonl", "train_test_split/test.jsonl"),
        ("train.json", "test.jsonl LICENSE.txt"),
        ("wiki.train.txt", "wiki.test.txt wiki_valid.txt"),
        ("blood_test.txt contest.jsonl device.csv medieval.txt", "test.txt"),
        ("Contest.csv LATEST.csv Testament.csv myTestTrain.csv", "TestSplit.csv myTest.csv myValSet.csv"),
        ("test.jsonl", "run.py"),
        ("a.jsonl", "config.json sheet.xlsx"),
        ("train.bin val.bin", "test.bin"),
        ("train/data-0.arrow", "train/cache-1f.arrow train/state.json test/data-0.arrow dataset_dict.json"),
    ],
)
def test_a_folder_is_divided_into_used_and_left_out_files(used: str, left_out: str, tmp_path: Path) -> None:
    for name in f"{used} {left_out}".split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    selection = select_files(str(tmp_path))
    assert selection.used == [tmp_path / name for name in used.split()]
    assert selection.left_out.keys() == {tmp_path / name for name in left_out.split()}
    assert all(name in selection.describe_used() for name in used.split())


@pytest.mark.parametrize(
    ("source", "used"), [("*.jsonl", ["train.jsonl"]), ("test*", ["test.jsonl"]), ("test.jsonl", ["test.jsonl"])]
)
def test_a_test_split_is_read_only_if_nothing_else_is_named(source: str, used: list[str], tmp_path: Path) -> None:
    for name in ("train.jsonl", "test.jsonl"):
        (tmp_path / name).touch()
    assert [each.name for each in select_files(str(tmp_path / source)).used] == used


def test_a_description_counts_the_files_that_it_does_not_name(tmp_path: Path) -> None:
    for number in range(105):
        (tmp_path / f"{number}.txt").touch()
    assert "100 other files" in select_files(str(tmp_path)).describe_used()


def test_the_copy_of_a_hub_dataset_keeps_the_files_that_its_card_lists_for_training(tmp_path: Path) -> None:
    paths = [tmp_path / "0-code.jsonl", tmp_path / "1-unit-test.jsonl"]
    for path in paths:
        path.touch()
    assert Source("hf:some/code", str(tmp_path / "*")).paths() == paths

"""Decides which files of a folder or a glob are trained on, from their names alone."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from peer.system.units import counted

NAMED_FILES = 5
"""Number of files of each kind that are named in a description."""

VALIDATION_TOKENS = re.compile(r"(?<![a-z])val(id(ation)?)?(?![a-z])", re.IGNORECASE)
"""Matches the name of a token file that is used as the validation set."""

HELD_OUT = "test or validation data"

_CAMEL_CASE = r"(?-i:(?<=[a-z])(?=[A-Z]))"
"""The boundary between the words of a name such as "myTest"."""

_SPLIT = re.compile(
    rf"(?:(?<![a-z])|{_CAMEL_CASE})"
    r"(?:(train(?:ing)?)|test(?:ing)?|val(?:id(?:ation)?)?|dev|eval(?:uation)?|h[eo]ld[-_]?out)"
    rf"(?:set|data)?(?:(?![a-z])|{_CAMEL_CASE})",
    re.IGNORECASE,
)
_PROSE = re.compile(r"\.(txt|text|md)(\.gz|\.zst)?$", re.IGNORECASE)
_DOCUMENTATION = re.compile(r"(readme|licen[cs]e|changelog|contributing)\.(md|txt)", re.IGNORECASE)
_METADATA = re.compile(r"(state|dataset_info|dataset_dict)\.json|cache-\w+\.arrow")
"""The files that `datasets` keeps beside the rows. A cache holds a transformed copy of them."""


@dataclass(frozen=True)
class FileSelection:
    """The files of a source.

    Attributes:
        root: The folder relative to which the files are named.
        used: The files that are read, in their order.
        left_out: The reason why each of the other files is not read.
    """

    root: Path
    used: Sequence[Path]
    left_out: Mapping[Path, str] = field(default_factory=dict)

    def describe_used(self) -> str:
        """Name the files that are read."""
        return self._name(self.used)

    def describe_left_out(self) -> str:
        """Name the files that are not read, with the reasons. The result is empty if there are none."""
        by_reason: dict[str, list[Path]] = {}
        for path, reason in sorted(self.left_out.items()):
            by_reason.setdefault(reason, []).append(path)
        return "; ".join(f"{self._name(paths)} ({reason})" for reason, paths in by_reason.items())

    def _name(self, paths: Sequence[Path]) -> str:
        names = ", ".join(repr(str(each.relative_to(self.root))) for each in paths[:NAMED_FILES])
        return names + (f" and {counted(len(paths) - NAMED_FILES, 'other file')}" if paths[NAMED_FILES:] else "")


def select_in_folder(root: Path, supported: Sequence[Path], others: Sequence[Path]) -> FileSelection:
    """Select among the files of a folder, given those in a supported format and the others."""
    left_out = dict.fromkeys(others, "unsupported format")
    left_out |= {path: "documentation" for path in supported if _DOCUMENTATION.fullmatch(path.name)}
    left_out |= {path: "metadata" for path in supported if _METADATA.fullmatch(path.name)}
    splits = select_training_split(root, [path for path in supported if path not in left_out])
    left_out |= splits.left_out
    if any(path.suffix != ".json" for path in splits.used):
        left_out |= {path: ".json beside other formats" for path in splits.used if path.suffix == ".json"}
    return FileSelection(root, [path for path in splits.used if path not in left_out], left_out)


def select_training_split(root: Path, paths: Sequence[Path]) -> FileSelection:
    """Leave out the files that are named as a test or validation split, unless there are no others.

    The last such word in a path decides. Prose is often named after its subject, as in "blood test.txt", so a word
    within its name counts only if another file is named as the training split.
    """
    words = {path: list(_SPLIT.finditer(str(path.relative_to(root)))) for path in paths}
    last = {path: found[-1] for path, found in words.items() if found}
    has_training_split = any(word[1] for word in last.values())
    left_out = {
        path: HELD_OUT
        for path, word in last.items()
        if not word[1] and not (path.suffix == ".bin" and VALIDATION_TOKENS.search(path.name))
        if has_training_split or not _PROSE.search(path.name) or word[0] in re.split("[/.]", word.string)
    }
    if len(left_out) == len(paths):
        return FileSelection(root, paths)
    return FileSelection(root, [path for path in paths if path not in left_out], left_out)

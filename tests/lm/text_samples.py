"""Random documents, written in every supported file format."""

import gzip
import itertools
import json
import random
from collections.abc import Sequence
from compression import zstd
from pathlib import Path

import pyarrow
from pyarrow import parquet

from peer.lm.data.formats import units
from peer.lm.data.layouts import RecordReader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import DataCursor
from peer.lm.data.source import File, local_file
from peer.lm.data.streaming import Documents
from peer.lm.models.tokenizer import load_tokenizer

TOKENIZER = load_tokenizer("bytes")
FIELD = RecordReader("", TOKENIZER.chat_text)
LENGTH = 32
SHARDS = 5
KINDS = ("jsonl", "txt", "folder")


def random_texts(count: int = 400, seed: int = 0) -> list[str]:
    """Return distinct texts of up to 80 characters."""
    draw = random.Random(seed)
    letters = "abcdefghij äöü€😀\n"
    return [f"{number}:" + "".join(draw.choices(letters, k=draw.randrange(80))) for number in range(count)]


def json_lines(texts: Sequence[str]) -> bytes:
    return b"".join(json.dumps({"id": 1, "text": text}, ensure_ascii=False).encode() + b"\n" for text in texts)


def compress(raw: bytes, name: str) -> bytes:
    """Compress a file's content according to its extension."""
    if name.endswith(".gz"):
        return gzip.compress(raw)
    return zstd.compress(raw) if name.endswith(".zst") else raw


def write_parquet(path: Path, texts: Sequence[str], group: int = 50) -> None:
    columns = {"id": list(range(len(texts))), "text": pyarrow.array(texts, pyarrow.string())}
    parquet.write_table(pyarrow.table(columns), path, row_group_size=group)


def write_files(folder: Path, kind: str, texts: Sequence[str]) -> list[Path]:
    """Write texts as a file with this extension, or as a "folder" of three formats; return their paths in order."""
    if kind == "folder":
        third = len(texts) // 3
        parts = {"a.jsonl": texts[:third], "b.jsonl.gz": texts[third : 2 * third], "c.parquet": texts[2 * third :]}
    else:
        parts = {f"data.{kind}": texts}
    for name, part in parts.items():
        if name.endswith(".parquet"):
            write_parquet(folder / name, part)
        else:
            raw = "".join(f"{text}\n" for text in part).encode() if kind == "txt" else json_lines(part)
            (folder / name).write_bytes(compress(raw, name))
    return [folder / name for name in parts]


def source_loader(shards: int = SHARDS, cache: Path | None = None) -> SourceLoader:
    return SourceLoader(TOKENIZER, LENGTH, shards, 0, cache)


def open_documents(paths: Sequence[Path | File], shards: int = SHARDS, seed: int = 0) -> Documents:
    """Return the documents that `source_loader` finds in files."""
    files = [local_file(path) if isinstance(path, Path) else path for path in paths]
    found = units(files, FIELD)
    return Documents("it", lambda: found, TOKENIZER, LENGTH, shards, seed)


def read_epoch(documents: Documents, shard: int = 0, epoch: int = 0) -> list[str]:
    """Return the texts that a peer with this shard reads in an epoch, in order."""
    texts = documents.texts(shard, DataCursor(epoch))
    return [text for _, text in itertools.takewhile(lambda each: each[0].epoch == epoch, texts)]
